"""Every bulk operation, interrupted after each of its transactions, ends exactly as an uninterrupted one does.

The cases come from the table of commands and from the actions of the web page. Arguments are chosen by the names of
the parameters, so a new command is covered without a change here, or fails with a request for a sample value. All run
without a login, under hard quotas that the result nearly fills, and with a request limit of a few znodes.
"""

import json
import re
from collections import Counter
from contextlib import contextmanager
from itertools import combinations
from typing import get_args, get_type_hints

import pytest
import typer

from tests.bulk.scene import OPEN, PRIVATE, PUBLISHED, READ_ONLY, REQUEST_BYTES
from tests.kit.samples import sample
from trioquorum.cli import app
from trioquorum.client import Client
from trioquorum.errors import Code, RequestFailed
from trioquorum.server.admin.subtrees import SubtreeRequest
from trioquorum.tree.json_format import describe_acl
from trioquorum.wire.records import WRITES

pytestmark = pytest.mark.realtime

NOT_BULK = {"follow", "watch", "lock"}
"""These run until they are interrupted, or run another program. ``tests/tools/lock`` interrupts ``lock``."""

ALWAYS = {"go", "recursive", "in_steps", "prune"}
VARIED = {"overwrite"}
"""The flags that make a command write: those that are always set, and those that are tried both ways."""

KNOWN_BULK = {"acl", "delete", "undo", "import", "deploy", "copy", "move"} | {
    f"page {each}" for each in ("import", "restore", "undo", "copy", "move", "acl", "delete")
}
"""Cases that must take several transactions, so that a change of the scene cannot silently stop testing them."""

LONG = "n" * 900
LARGEST = REQUEST_BYTES - 20 - len("/t1000/app/large")
"""The largest value of that znode. It fits only into a setData."""


def cases():
    for name, command in typer.main.get_command(app).commands.items():
        parameters = {each.name: each for each in command.params}
        if "ensemble" in parameters and {"path", "source"} & parameters.keys() and name not in NOT_BULK:
            varied = sorted(VARIED & parameters.keys())
            for flags in (each for size in range(len(varied) + 1) for each in combinations(varied, size)):
                yield pytest.param(Command(name, parameters, flags), id="-".join((name, *flags)))
    for action in get_args(get_type_hints(SubtreeRequest)["do"]):
        yield pytest.param(Action(action), id=f"page-{action}")


class Command:
    def __init__(self, name, parameters, flags):
        self.name, self.parameters, self.flags = name, parameters, {*flags, *ALWAYS}
        self.start = "replaced" if name == "undo" else "emptied" if "overwrite" in flags else None
        self.start = self.start or ("deleted" if "source" in parameters else "open")

    def run(self, scene, tree):
        samples = {"path": tree.path, "source": "-", "at": hex(tree.zxid), "entries": describe_acl(PRIVATE)[0]}
        samples["target"] = f"{tree.top}/new"
        if "directory" in self.parameters:
            samples["directory"] = scene.root_file.with_name(tree.top[1:])
            samples["directory"].mkdir(exist_ok=True)
            for number in range(12):
                (samples["directory"] / f"{number}").write_bytes(b"new" * 100)
        words = [self.name]
        for name, parameter in self.parameters.items():
            option = [] if parameter.param_type_name == "argument" else parameter.opts[:1]
            if parameter.required or name in ("path", "entries"):
                assert name in samples, f"add a sample value for the parameter {name} of {self.name}"
                words += [*option, samples[name]]
            elif name in self.flags:
                words += option
            elif name == "data_dir":
                words += [*option, scene.directory]
        result = scene.run(*words, input=tree.export)
        return result.exit_code == 0, result.output


class Action:
    def __init__(self, name):
        self.name = f"page {name}"
        self.do = name
        self.start = {"import": "deleted", "restore": "deleted", "undo": "replaced"}.get(name, "open")

    def run(self, scene, tree):
        request = {"do": self.do, "path": tree.path, "to": f"{tree.top}/new", "go": True}
        request["acl"] = [{"perms": each.perms, "scheme": each.scheme, "id": each.id} for each in PRIVATE]
        upload = tree.export
        if self.do == "undo":
            request |= {"at": hex(tree.zxid), "acls": "replace", "logins": ["root:secret"]}
        if self.do == "restore":
            past = ("tree", tree.path, "--at", hex(tree.zxid), "--depth", 0, "--json", "--data-dir", scene.directory)
            result = scene.run(*past)
            assert result.stdout, result.output
            upload = json.dumps(json.loads(result.stdout.splitlines()[0])).encode()
        reply = scene.act(request, upload)
        return "result" in reply, reply


class Tree:
    """A subtree at ``path`` in the state ``start``. Its good state is at ``zxid``, and in ``export``."""

    def __init__(self, scene, start):
        self.top = scene.new_path()
        self.path = f"{self.top}/app"
        self.zxid = scene.use(lambda client: self.build(client, restricted=start != "open"))
        self.export = scene.run("export", self.path, "--auth-file", scene.root_file).stdout_bytes
        self.good = scene.state(self.path)
        scene.use(lambda client: self.damage(client, start))
        limits = ("--count", len(self.good) + 2, "--bytes", sum(len(each[0]) for each in self.good.values()) + 100)
        assert scene.run("quota", self.path if start != "deleted" else self.top, "--hard", *limits).exit_code == 0

    async def build(self, client, *, restricted):
        def acl(wanted):
            return wanted if restricted else OPEN

        path = self.path
        await client.create(self.top)
        await client.create(path, b"top", acl=acl(READ_ONLY))
        await client.create(f"{path}/jobs")
        for job in [await client.create(f"{path}/jobs/job-", b"job", sequence=True) for _ in range(4)][:2]:
            await client.delete(job)
        await client.create(f"{path}/large")
        await client.set(f"{path}/large", b"x" * LARGEST)
        await client.create(f"{path}/private", b"secret", acl=acl(PRIVATE))
        await client.create(f"{path}/private/key", b"secret", acl=acl(PRIVATE))
        await client.create(f"{path}/published", b"news", acl=acl(PUBLISHED))
        for number in range(5):
            await client.create(f"{path}/{number}{LONG}", b"good")
        return client.last_zxid

    async def damage(self, client, start):
        if start == "deleted":
            await client.delete(self.path, recursive=True)
        elif start != "open":
            await client.set_acl(self.path, OPEN)
            for name in await client.get_children(self.path):
                await client.delete(f"{self.path}/{name}", recursive=True)
            await client.set(self.path, b"y" * 3000)
            for number in range(8 if start == "replaced" else 0):
                await client.create(f"{self.path}/bad{number}{LONG}", b"bad")


@contextmanager
def counting_writes(fail_after=0, error=None):
    """Count the transactions that any client commits, and raise ``error`` instead of returning from one of them."""
    call, committed = Client.call, Counter()

    async def counted(client, op, body, decode):
        result = await call(client, op, body, decode)
        rolled_back = isinstance(result, list) and any(isinstance(each, Code) and each for each in result)
        if op in WRITES and not rolled_back:
            committed["writes"] += 1
            if committed["writes"] == fail_after:
                raise error
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Client, "call", counted)
        yield committed


def run_uninterrupted(scene, case):
    tree = Tree(scene, case.start)
    with counting_writes() as committed:
        succeeded, output = case.run(scene, tree)
    return tree, committed["writes"], succeeded, output


@pytest.fixture(autouse=True)
def _root_file(scene, tmp_path):
    scene.root_file = tmp_path / "root"
    scene.root_file.write_text("digest:root:secret")


CASES = list(cases())
DAILY = [pytest.param(*case.values, id=case.id, marks=pytest.mark.daily) for case in CASES if case.id == "import"]
OTHERS = [case for case in CASES if case.id != "import"]
IN_CI = {"get", "quota", "page-delete", "page-export", "page-place"}


@pytest.mark.timeout(180)
@pytest.mark.parametrize("case", [*DAILY, *sample(OTHERS, long=[case for case in OTHERS if case.id in IN_CI])])
def test_interrupted_operation_ends_like_an_uninterrupted_one(scene, case):
    tree, transactions, succeeded, output = run_uninterrupted(scene, case)
    if case.name in KNOWN_BULK:
        assert transactions > 1, f"the scene no longer makes this a bulk operation: {output}"
    if transactions <= 1:
        return  # It is atomic.
    assert succeeded, output
    expected = scene.state(tree.top)
    if case.start != "open" and case.name != "page restore":
        assert {path: each[:2] for path, each in scene.state(tree.path).items()} == {
            path: each[:2] for path, each in tree.good.items()
        }
    stop = KeyboardInterrupt if isinstance(case, Command) else RequestFailed(Code.SESSIONEXPIRED)
    for number in range(1, transactions):
        tree = Tree(scene, case.start)
        with counting_writes(number, stop):
            assert not case.run(scene, tree)[0]
        with counting_writes(1, RequestFailed(Code.CONNECTIONLOSS)):  # The second run also loses its first reply.
            succeeded, output = case.run(scene, tree)
        # Without a login, the second run cannot verify the private znodes that the first one has finished.
        assert succeeded or re.search("not verified|could not be changed or verified", str(output)), (number, output)
        assert scene.state(tree.top) == expected, (number, output)
