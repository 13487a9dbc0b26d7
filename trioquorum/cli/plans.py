"""Shows and executes a restore plan (``client/undo.py``), for ``undo`` and ``import``."""

import sys
from collections import Counter
from contextlib import suppress
from typing import Annotated, Final

import trio
import typer

from trioquorum.cli import znodes
from trioquorum.cli.connection import ConnectionOptions
from trioquorum.cli.history import print_difference
from trioquorum.cli.past import warn
from trioquorum.cli.shared import counted, print_json
from trioquorum.client import Client
from trioquorum.client.undo import Caller, ConcurrentModification, Overwritten, Plan, Step, StepFailed, execute_plan
from trioquorum.errors import RequestFailed
from trioquorum.offline.history import describe_difference
from trioquorum.offline.json_format import Json, describe_acl
from trioquorum.tree.acl import digest_id

LISTED_MAX: Final = 100
"""Text output lists this many steps, and this many skipped znodes, unless ``--all`` is given."""

PROGRESS_S: Final = 2.0
"""Interval between progress reports."""

VERBS: Final = {
    "create": ("create", "created"),
    "set": ("change", "changed"),
    "acl": ("change the ACL of", "changed the ACL of"),
    "delete": ("delete", "deleted"),
    "sequence": ("advance the sequence counter of", "advanced the sequence counter of"),
}

ListAll = Annotated[bool, typer.Option("--all", help=f"List every change, not only the first {LISTED_MAX}.")]
NoSequences = Annotated[
    bool, typer.Option("--no-sequences", help="Do not advance sequence counters past the restored children.")
]


async def identify_caller(client: Client, options: ConnectionOptions) -> Caller:
    """Return the client's identities, and the narrowest one that a temporary ACL entry can name."""
    digests = [("digest", digest_id(secret)) for scheme, secret in options.identities() if scheme == "digest"]
    if digests:
        return Caller(identities=digests, grantee=("auth", ""))
    with suppress(RequestFailed):  # ZooKeeper before 3.7 has no whoAmI.
        known = {each.scheme: each.user or "" for each in await client.who_am_i()}
        if known.keys() - {"ip"}:
            return Caller(grantee=("auth", ""))
        if "." in known.get("ip", ""):
            return Caller(identities=[("ip", known["ip"])], grantee=("ip", known["ip"]))
    return Caller()


class PlanRunner:
    """Prints one plan, as a dry run or while it executes it. With JSON, the text for people goes to standard error."""

    def __init__(self, plan: Plan, *, as_json: bool, everything: bool) -> None:
        self.done = 0
        self._plan = plan
        self._as_json = as_json
        self._listed_max = sys.maxsize if everything or as_json else LISTED_MAX
        self._transactions = plan.transactions()
        self._skipped: Counter[str] = Counter()
        for step in plan.steps:
            self._skipped[step.path] += step.count

    def say(self, text: str) -> None:
        """Print a line for people."""
        znodes.print_text(text, err=self._as_json)

    def totals(self) -> str:
        """Return what the plan does, like ``create 2 znodes and delete 1 znode``."""
        counts = Counter[str](step.do for step in _visible(self._plan.steps))
        parts = [
            f"{verbs[0]} {counted(counts[do], 'znode', grouped=True)}" for do, verbs in VERBS.items() if counts[do]
        ]
        return " and ".join(filter(None, (", ".join(parts[:-1]), *parts[-1:])))

    def dry_run(self) -> None:
        """List what the plan would do."""
        self._list(self._plan.steps, done=False)
        self.print_exceptions()

    async def execute(self, client: Client, resume: str | None) -> list[str]:
        """Execute the plan and list what was done. Return the paths that could not be restored.

        If it stops early, say how far it got, and that the command ``resume`` (None: the same) does the rest.
        """
        reported_at = trio.current_time()

        def on_done(number: int) -> None:
            nonlocal reported_at
            self.done = number
            if trio.current_time() - reported_at >= PROGRESS_S:
                reported_at = trio.current_time()
                typer.echo(f"{number * 100 // len(self._transactions)} %: {self._progress()}", err=True)

        too_large: list[str] = []
        try:
            try:
                too_large = await execute_plan(client, self._plan, on_done)
            finally:
                applied = [step for steps in self._transactions[: self.done] for step in steps]
                self._list([step for step in applied if step.path not in too_large], done=True)
        except RequestFailed as error:
            code, reason = _explain(error)
            self._report_stop(reason, resume, certain=code is not znodes.ClientExit.NO_SERVER)
            raise
        except (trio.Cancelled, KeyboardInterrupt):
            self._report_stop("stopped", resume, certain=False)
            raise
        self.print_exceptions()
        for path in too_large:
            warn(f"{path} was not restored: the servers reject a value of its size; raise jute.maxbuffer")
        return self._plan.failed + too_large

    def _progress(self) -> str:
        return f"{self.done:,} of {counted(len(self._transactions), 'transaction', grouped=True)} done"

    def _report_stop(self, reason: str, resume: str | None, *, certain: bool) -> None:
        state = self._progress() if self.done or not certain else "nothing was changed"
        warn(f"{reason}; {state}{'' if certain else ', and perhaps the next one'}")
        applied = {step.path for steps in self._transactions[: self.done] for step in steps}
        temporary = applied & {
            step.path for steps in self._transactions[self.done :] for step in steps if step.do == "acl"
        }
        if temporary:
            warn(f"the ACLs of {counted(len(temporary), 'znode')} still have a temporary entry for you")
        warn("the same command does the rest" if resume is None else f"`{resume}` does the rest")

    def print_exceptions(self) -> None:
        """List the znodes that stay as they are, and the plan's notes."""
        failed = set(self._plan.failed)
        left = sorted(self._plan.left.items(), key=lambda each: each[0] not in failed)
        for path, why in left[: self._listed_max]:
            if self._as_json:
                print_json({"path": path, "do": None, "why": why})
            else:
                self.say(f"skipping {path}: {why}")
        if len(left) > self._listed_max:
            self.say(f"... and {len(left) - self._listed_max:,} more skipped; --all lists them")
        for note in self._plan.notes:
            warn(note)

    def _list(self, steps: list[Step], *, done: bool) -> None:
        visible = _visible(steps)
        values = {step.path: step for step in self._plan.steps if step.auxiliary and step.do == "set"}
        for step in visible[: self._listed_max]:
            if self._as_json:
                print_json({"path": step.path, "do": step.do} | self._describe(step, values.get(step.path, step)))
                continue
            amount = f" by {self._skipped[step.path]:,}" if step.do == "sequence" else ""
            self.say(f"{VERBS[step.do][1] if done else f'would {VERBS[step.do][0]}'} {step.path}{amount}")
            if step.do in ("set", "acl"):
                print_difference(self._describe(step, step))
        if len(visible) > self._listed_max:
            self.say(f"... and {len(visible) - self._listed_max:,} more; --all lists them")

    def _describe(self, step: Step, value: Step) -> Json:
        """Return a step as JSON. ``value`` is the step that writes its data."""
        found, wanted = step.found, value.wanted
        if step.do == "sequence":
            return {"change": "sequence", "count": self._skipped[step.path]}
        if step.do == "acl" and step.wanted is not None and found is not None:
            return {"change": "acl", "acl_before": describe_acl(found.acl), "acl": describe_acl(step.wanted.acl)}
        return {"change": step.do} | describe_difference(found.data if found else None, wanted.data if wanted else None)


def _visible(steps: list[Step]) -> list[Step]:
    """Return the steps that users see: no auxiliary ones, and one per sequence counter."""
    return list({(step.do, step.path): step for step in steps if not step.auxiliary}.values())


def _explain(error: RequestFailed) -> tuple[znodes.ClientExit, str]:
    if isinstance(error, ConcurrentModification):
        return znodes.ClientExit.OTHER_VERSION, f"{error.path} was changed meanwhile"
    if isinstance(error, Overwritten):
        return (
            znodes.ClientExit.OTHER_VERSION,
            f"{error.path} was deleted and created again meanwhile, and is overwritten",
        )
    return znodes.explain_error(error.code, error.path if isinstance(error, StepFailed) else "the subtree")


def exit_code_for(error: RequestFailed) -> int:
    """Return the exit code for an error that ``PlanRunner.execute`` has reported."""
    return _explain(error)[0]
