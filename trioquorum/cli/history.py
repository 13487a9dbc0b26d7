"""The past of znodes: ``trioquorum history`` and ``undo``, and ``get``, ``ls``, ``stat`` and ``tree`` with ``--at``.

All of them ask a ``Source``: a data directory (``offline/history.py``) or the admin ports of running peers
(``monitor/admin_client.py``). ``undo`` then writes the old state back as an ordinary client (``client/undo.py``).
"""

import inspect
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import trio
import typer

from trioquorum.cli import znodes
from trioquorum.cli.monitor import ADMIN_IS_OFF, Admin, Peers, TokenFile, admin_ports
from trioquorum.cli.shared import counted, print_json, reporting_errors
from trioquorum.client.servers import split_hosts
from trioquorum.client.undo import (
    ChangedMeanwhile,
    Found,
    Overwritten,
    Plan,
    Step,
    Wanted,
    carry_out,
    make_plan,
    read_subtree,
)
from trioquorum.config.server import DATA_FOLDER
from trioquorum.errors import ConfigError, ConnectFailed, RequestFailed
from trioquorum.monitor.admin_client import ask_peers
from trioquorum.offline.history import CLIENTS_FILE, COUNT, HistoryQuery, KnownClients, answer, describe_difference
from trioquorum.offline.json_format import Json, describe_acl
from trioquorum.offline.replay import Files
from trioquorum.process.clocks import wall_clock_ms
from trioquorum.process.printable import printable
from trioquorum.wire.records import Stat
from trioquorum.wire.zxid import hexadecimal

POLL_S: Final = 0.5
"""How often a directory is looked at for more."""

INDENT: Final = "    "
WORDS: Final = {"created": "created", "changed": "changed", "acl": "ACL changed", "deleted": "deleted"}
DATA: Final = ("data", "data_hex")
COLOURS: Final = {"-": typer.colors.RED, "+": typer.colors.GREEN, "@": typer.colors.CYAN}

At = Annotated[str | None, typer.Option(metavar="WHEN", help="As it was: after a zxid, at a time (UTC), or '10m ago'.")]


class Source(msgspec.Struct, frozen=True, kw_only=True):
    """Who knows the past: a data directory, or the admin port of a server."""

    data_dir: Annotated[
        Path | None,
        typer.Option(help="For the past: read this data directory, ZooKeeper's too; its server may run or not."),
    ] = None
    log_dir: Annotated[Path | None, typer.Option(help="Where the logs of --data-dir are, if elsewhere.")] = None
    peers: Peers = None
    admin: Admin = None
    admin_token_file: TokenFile = None
    auth_file: znodes.AuthFile = None

    def ask(self, question: HistoryQuery, on_object: Callable[[Json], object], *, follow: bool = False) -> None:
        """Hand each object of the answer to ``on_object``.

        Raises:
            ConfigError: the question is refused, or the options do not go together.
            StorageError, ConnectFailed: there is no answer.
        """
        question.check(wall_clock_ms())
        if self.data_dir is None:
            urls, token = admin_ports(self.peers, self.admin, self.admin_token_file)
            command = "tree" if question.want == "tree" else "history"
            try:
                ask_peers(urls, command, _as_query(question, follow=follow), token, self._identity(), on_object)
            except ConnectFailed as error:
                if self.peers is None and not self.admin:
                    raise ConnectFailed(f"{error}; {ADMIN_IS_OFF}; --data-dir reads its files instead") from None
                raise
            return
        if self.peers is not None or self.admin:
            raise ConfigError("--data-dir and admin ports both name the servers; give only one")
        files = Files(self.data_dir, self.log_dir)
        folder = self.data_dir.parent if self.data_dir.name == DATA_FOLDER else self.data_dir
        clients = KnownClients(folder / CLIENTS_FILE)

        def take_named(entry: Json) -> None:
            clients.describe(entry)
            on_object(entry)

        async def more() -> None:
            sys.stdout.flush()
            await trio.sleep(POLL_S)
            clients.refresh()

        trio.run(partial(answer, files, question, wall_clock_ms(), take_named, more if follow else None))

    def _identity(self) -> str:
        """The first one that can be sent to an admin port: nothing but a password goes into a request."""
        known = znodes.ConnectionOptions(auth_file=self.auth_file).identities()
        return next((f"{scheme}:{secret.decode()}" for scheme, secret in known if scheme == "digest"), "")


def _as_query(question: HistoryQuery, *, follow: bool) -> dict[str, str]:
    entry = {
        "path": question.path,
        "below": "1" if question.below else "",
        "from": question.first,
        "to": question.last,
        "last": str(question.count),
        "at": question.at,
        "depth": "" if question.depth is None else str(question.depth),
        "follow": "1" if follow else "",
    }
    return {name: text for name, text in entry.items() if text}


SOURCE: Final = inspect.signature(Source).parameters
PAST: Final = {name: each for name, each in SOURCE.items() if name != "auth_file"}
"""The options that say who knows the past, of commands that have others, too."""


def or_past(work: znodes.Work, past_work: Callable[..., None]) -> Callable[..., None]:
    """The command that does ``work`` with the present tree, and with ``--at`` has ``past_work`` ask a ``Source``."""
    present = znodes.as_command(work)

    def run(at: str | None, **given: Any) -> None:
        source = {name: given.pop(name) for name in PAST}
        if at is None:
            if any(source.values()):
                raise typer.BadParameter("these options are about the past; say when, by --at")
            present(**given)
            return
        access = {name: given.pop(name) for name in inspect.signature(znodes.ConnectionOptions).parameters}
        with znodes.reporting_request_errors("", given["path"]):
            chroot = split_hosts(znodes.ConnectionOptions(**access).where)[1].path
            past_work(Past(Source(**source, auth_file=access["auth_file"]), at, chroot), **given)

    signature = inspect.signature(present)
    moment = inspect.Parameter("at", inspect.Parameter.KEYWORD_ONLY, default=None, annotation=At)
    return znodes.command_of(
        work, run, signature.replace(parameters=[*signature.parameters.values(), moment, *PAST.values()])
    )


class Past:
    """The tree of a ``source`` as it was ``at`` some moment, below ``chroot``."""

    def __init__(self, source: Source, at: str, chroot: str = "") -> None:
        self.zxid = ""
        self.hidden = 0
        """Znodes that were there and are not for this caller to read."""
        self._source = source
        self._at = at
        self._chroot = chroot

    def nodes(self, path: str, depth: int | None, *, may_miss: bool = False) -> list[Json]:
        """The past state of ``path`` and of the levels below it. Ends the command if there was nothing, unless it
        ``may_miss``.
        """
        found: list[Json] = []

        def on_object(entry: Json) -> None:
            if "path" in entry:
                found.append(entry | {"path": entry["path"][len(self._chroot) :] or "/"})
                return
            self.zxid, self.hidden = entry["at"]["zxid"], entry["hidden"]
            if sys.stderr.isatty():
                typer.echo(f"as of {moment(entry['at']['time_ms'])}, {self.zxid}", err=True)
            for note in entry["notes"]:
                typer.echo(f"trioquorum: {printable(note)}", err=True)

        full = f"{self._chroot}{path}".rstrip("/") or "/"
        self._source.ask(HistoryQuery(want="tree", path=full, at=self._at, depth=depth), on_object)
        if not found and not may_miss:
            typer.echo(f"trioquorum: there was no znode {printable(path)} then, or not for you", err=True)
            raise typer.Exit(znodes.ClientExit.NO_ZNODE)
        return found


def ls(past: Past, path: str, as_json: bool) -> None:
    """The children that a znode had."""
    top, *children = past.nodes(path, 1)
    names = sorted(each["path"].rpartition("/")[2] for each in children)
    if as_json:
        print_json({"path": path, "names": names} | {name: value for name, value in top.items() if name not in DATA})
        return
    for name in names:
        znodes.print_text(name)


def get(past: Past, path: str, as_json: bool) -> None:
    """The value that a znode had."""
    (node,) = past.nodes(path, 0)
    if as_json:
        print_json(node)
    elif data := data_of(node):
        znodes.print_data(data)


def stat(past: Past, path: str, as_json: bool) -> None:
    """When a znode had changed by then."""
    (node,) = past.nodes(path, 0)
    if as_json:
        print_json({name: value for name, value in node.items() if name not in DATA})
        return
    for name, value in znodes.stat_lines(_stat(node)):
        typer.echo(f"{name:<10} {value}")


def tree(past: Past, path: str, depth: int | None, data: bool, as_json: bool) -> None:
    """A znode and all that was below it."""
    for node in past.nodes(path, depth):
        if as_json:
            print_json(node)
        else:
            znodes.print_tree_line(path, node["path"], data_of(node) if data else None)


def data_of(node: Json) -> bytes | None:
    """The value in a description."""
    if "data_hex" in node:
        return bytes.fromhex(node["data_hex"])
    text: str | None = node["data"]
    return None if text is None else text.encode()


def _stat(node: Json) -> Stat:
    return Stat(
        czxid=int(node["czxid"], 16),
        mzxid=int(node["mzxid"], 16),
        ctime=node["ctime_ms"],
        mtime=node["mtime_ms"],
        version=node["version"],
        cversion=node["cversion"],
        aversion=node["aversion"],
        ephemeral_owner=int(node.get("session", "0"), 16),
        data_length=node["data_bytes"],
        num_children=node["children"],
        pzxid=int(node["pzxid"], 16),
    )


def _history(
    source: Source,
    path: znodes.ZnodePath,
    below: Annotated[bool, typer.Option("--below", help="Include all znodes below it.")] = False,
    since: Annotated[str, typer.Option(metavar="TIME", help="Only this recent period, like 2h or 30m.")] = "",
    first: Annotated[
        str, typer.Option("--from", metavar="WHEN", help="Start at a zxid, a time (UTC), or '10m ago'.")
    ] = "",
    last: Annotated[str, typer.Option("--to", metavar="WHEN", help="End there; written like --from.")] = "",
    count: Annotated[int, typer.Option("--last", help="How many changes at most; 0 is no limit.", min=0)] = COUNT,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Oldest first, and go on until Ctrl-C.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, a change a line.")] = False,
) -> None:
    """Show the changes of a znode, newest first: when, by whom, and what."""
    with reporting_errors():
        if since and first:
            raise ConfigError("--since and --from both say where to begin; give one of them")
        question = HistoryQuery(want="changes", path=path, below=below, first=since or first, last=last, count=count)
        try:
            source.ask(question, print_json if as_json else show, follow=follow)
        except KeyboardInterrupt:
            if not follow:
                raise


def _ask_history(**given: Any) -> None:
    source = Source(**{name: given.pop(name) for name in SOURCE})
    _history(source, **given)


history: Final = znodes.command_of(_history, _ask_history, znodes.signature_of(_history, *SOURCE.values()))


# -- for people --------------------------------------------------------------------------------------------------------


def show(entry: Json) -> None:
    """A change, or what else there is to know."""
    if "path" not in entry:
        _show_rest(entry)
        return
    what = WORDS[entry["change"]]
    if entry["change"] == "changed":
        what += f" to version {entry['version']}"
    _line(f"{moment(entry['time_ms'])}  {entry['zxid']}  {entry['path']}  {what}")
    if who := _who(entry):
        _line(INDENT + who)
    show_difference(entry)


def show_difference(entry: Json) -> None:
    """The lines that went and came."""
    for line in _difference(entry):
        typer.echo(typer.style(INDENT + printable(line), fg=COLOURS.get(line[:1])))


def _who(entry: Json) -> str:
    if entry["session"] is None and entry["request"] is not None:
        return ""
    if entry["session"] is None:
        return "seen in a snapshot: the log has nothing of it"
    why = {"close_session": " as it ended", "delete_container": " or the servers, as it was of no more use"}
    client = f" from {entry['client']}" if entry.get("client") else ""
    identities = f" as {', '.join(entry['identities'])}" if entry.get("identities") else ""
    return f"by session {entry['session']}{client}{identities}{why.get(entry['request'], '')}"


def _difference(entry: Json) -> list[str]:
    lines: list[str] = []
    if entry["change"] == "acl":
        before, after = (entry[name] or ["unknown"] for name in ("acl_before", "acl"))
        return [f"-{each}" for each in before if each not in after] + [
            f"+{each}" for each in after if each not in before
        ]
    if entry.get("before") == "unknown":
        lines.append("the previous value is not known")
    if "diff" in entry:
        diff: list[str] = entry["diff"]
        return lines + (diff[1:] if sum(line.startswith("@@") for line in diff) == 1 else diff)
    return lines + [
        f"{sign}{counted(data['bytes'], 'byte')}, SHA-256 {data['sha256']}"
        for sign, data in (("-", entry["before_data"]), ("+", entry["data"]))
        if data is not None
    ]


def _show_rest(entry: Json) -> None:
    for note in entry["notes"]:
        typer.echo(f"trioquorum: {printable(note)}", err=True)
    if entry.get("left_out"):
        left_out = counted(entry["left_out"], "older change")
        typer.echo(f"trioquorum: not shown: {left_out}; --last or --to shows more", err=True)
    begins = entry.get("seen_from")
    if begins is not None:
        typer.echo(f"The logs go back to {moment(begins['time_ms'])}, {begins['zxid']}.", err=True)


def _line(text: str) -> None:
    typer.echo(printable(text))


def moment(ms: Any) -> str:
    """A time of day, to the millisecond."""
    if ms is None:
        return "some time"
    try:
        return f"{datetime.fromtimestamp(ms / 1000, UTC):%Y-%m-%d %H:%M:%S}.{ms % 1000:03d} UTC"
    except (OverflowError, ValueError, OSError):
        return f"{ms} ms"


# -- undo --------------------------------------------------------------------------------------------------------------

STEP_WORDS: Final = {"create": "created again", "set": "put back", "acl": "ACL put back", "delete": "deleted"}
SYSTEM: Final = "/zookeeper"


async def _undo(
    context: znodes.CommandContext,
    path: znodes.ZnodePath,
    at: Annotated[
        str, typer.Option(metavar="WHEN", help="As it was after this zxid, at this time (UTC), or '10m ago'.")
    ],
    go: Annotated[bool, typer.Option("--go", help="Do it, instead of only showing what would be done.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, a step a line.")] = False,
    *,
    source: Source,
) -> None:
    """Restore a znode and everything below it to an earlier state. Without --go it only shows what it would do.

    Ephemerals stay as they are. A change that somebody else makes meanwhile is never overwritten.
    """
    if path == SYSTEM or path.startswith(f"{SYSTEM}/"):
        raise ConfigError(f"{path} is the servers' own")
    past = Past(source, at, context.client.chroot)
    wanted = await trio.to_thread.run_sync(_wanted, past, path)
    await context.client.sync()
    found = await read_subtree(context.client, path)
    before = context.client.last_zxid
    above = path.rpartition("/")[0] or "/"
    if wanted and not found and await context.client.exists(above) is None:
        raise ConfigError(f"{above} is gone, too; give back that, or what is above it")
    plan = make_plan(wanted, found)
    _show(plan, as_json=as_json)
    count = len(plan.transactions())
    if not plan.steps:
        typer.echo(f"{path} is as it was at {past.zxid}", err=as_json)
    elif not go:
        several = "" if count == 1 else f" in {count} transactions, one after the other"
        changes = "this change" if len(plan.steps) == 1 else f"these {len(plan.steps)} changes"
        typer.echo(f"Nothing was changed. --go makes {changes}{several}.", err=as_json)
    else:
        await _carry_out(context, plan, path, past.zxid, hexadecimal(before), as_json=as_json)


async def _carry_out(
    context: znodes.CommandContext, plan: Plan, path: str, at: str, before: str, *, as_json: bool
) -> None:
    count, done = len(plan.transactions()), 0

    def note(number: int) -> None:
        nonlocal done
        done = number

    back = f"`trioquorum undo {path} --at {before} --go` takes it back."
    try:
        await carry_out(context.client, plan, note)
    except RequestFailed as refused:
        if isinstance(refused, ChangedMeanwhile):
            code, why = znodes.ClientExit.OTHER_VERSION, f"{refused.path} was changed meanwhile"
        elif isinstance(refused, Overwritten):
            code, why = (
                znodes.ClientExit.OTHER_VERSION,
                f"{refused.path} was deleted and created again meanwhile, and is overwritten",
            )
            typer.echo(
                f"`trioquorum get {refused.path} --at {hexadecimal(refused.zxid)}` shows what it held.", err=True
            )
        else:
            code, why = znodes.explained(refused.code, path)
        others = f"{done} of {count} transactions are done, and nothing of the others"
        typer.echo(f"trioquorum: {why}; {others if done or count > 1 else 'nothing was changed'}", err=True)
        typer.echo(f"`trioquorum undo {path} --at {at}` shows what is left.{f' {back}' if done else ''}", err=True)
        raise typer.Exit(code) from None
    typer.echo(f"{path} is as it was at {at}. {back}", err=as_json)


def _wanted(past: Past, path: str) -> dict[str, Wanted]:
    """The past state; nothing if there was no such znode.

    Raises:
        ConfigError: it is not for this caller to know.
    """
    nodes = past.nodes(path, None, may_miss=True)
    if past.hidden:
        raise ConfigError(
            f"this would delete {counted(past.hidden, 'znode')} at or below {path} that you may not read; "
            "--auth-file says who you are"
        )
    return {each["path"]: _as_wanted(each) for each in nodes if not f"{each['path']}/".startswith(f"{SYSTEM}/")}


def _as_wanted(node: Json) -> Wanted:
    acl = None if node["acl"] is None else [znodes.acl_of(entry) for entry in node["acl"]]
    return Wanted(path=node["path"], data=data_of(node), acl=acl, kind=node["kind"], ttl_ms=node.get("ttl_ms"))


def _show(plan: Plan, *, as_json: bool) -> None:
    for step in plan.steps:
        entry = _what_differs(step.wanted, step.found, step)
        if as_json:
            print_json({"path": step.path, "do": step.do} | entry)
            continue
        znodes.print_text(f"{step.path}  {STEP_WORDS[step.do]}")
        if step.do in ("set", "acl"):
            show_difference(entry)
    for path, why in plan.left.items():
        if as_json:
            print_json({"path": path, "do": None, "why": why})
        else:
            znodes.print_text(f"{path}  stays as it is: {why}")


def _what_differs(wanted: Wanted | None, found: Found | None, step: Step) -> Json:
    if step.do == "acl" and wanted is not None and found is not None:
        return {"change": "acl", "acl_before": describe_acl(found.acl), "acl": describe_acl(wanted.acl)}
    return {"change": step.do} | describe_difference(found.data if found else None, wanted.data if wanted else None)


def command() -> Callable[..., None]:
    """The command, with the options of those that ask the past and of those that ask an ensemble."""

    def run(**given: Any) -> None:
        options = {name: given.pop(name) for name in PAST}
        source = Source(**options, auth_file=given["auth_file"])
        znodes.as_command(partial(_undo, source=source))(**given)

    own = inspect.signature(znodes.as_command(_undo)).parameters
    parameters = [each for name, each in own.items() if name != "source"]
    signature = znodes.signature_of(_undo).replace(parameters=[*parameters, *PAST.values()])
    return znodes.command_of(_undo, run, signature)
