"""``trioquorum undo`` on a server with real files restores the old state and keeps other clients' changes."""

import json
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
from typer.testing import CliRunner

from trioquorum import Server
from trioquorum.bulk import executor
from trioquorum.bulk.executor import ConcurrentModification, execute_plan
from trioquorum.bulk.planner import make_plan
from trioquorum.bulk.reads import read_subtree
from trioquorum.bulk.types import Plan, Step, TargetZnode
from trioquorum.cli import app
from trioquorum.client import Client, connect_tcp
from trioquorum.wire.records import Acl

pytestmark = pytest.mark.realtime

OPEN = [Acl(31, "world", "anyone")]
NAMED = [*OPEN, Acl(1, "digest", "ann:x")]
NO_DELETES = [Acl(23, "world", "anyone")]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    folder = tmp_path_factory.mktemp("undo")
    with Server(folder, "127.0.0.1:0") as running:
        yield running.hosts, folder


def run(server: tuple[str, Path], *arguments: object) -> tuple[int, str]:
    hosts, folder = server
    said = ["undo", *map(str, arguments), "--data-dir", str(folder)]
    result = CliRunner().invoke(app, said, env={"ZOOKEEPER_HOSTS": hosts})
    return result.exit_code, result.output


async def essence(client: Client, top: str) -> dict[str, Any]:
    return {path: (node.data or b"", node.acl) for path, node in (await read_subtree(client, top)).items()}


async def scribble(client: Client, rng: Random, top: str) -> None:
    """Some random changes at and below ``top``."""
    for _ in range(rng.randrange(5, 25)):
        known = [*await read_subtree(client, top)]
        if not known:
            await client.create(top, b"%d" % rng.randrange(100))
            continue
        path = rng.choice(known)
        what = rng.random()
        if what < 0.45:
            await client.create(f"{path}/{rng.choice('abcdef')}{rng.randrange(1000)}", b"%d" % rng.randrange(100))
        elif what < 0.7:
            await client.set(path, rng.choice([b"", b"\xff\x00", b"text %d" % rng.randrange(100)]))
        elif what < 0.8:
            await client.set_acl(path, rng.choice([OPEN, NAMED]))
        elif path != top or what > 0.97:
            await client.delete(path, recursive=True)


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_undo_restores_subtree_and_is_reversible(server: tuple[str, Path], seed: int) -> None:
    rng, top = Random(seed), f"/seed{seed}"

    async def live() -> tuple[int, dict[str, Any], dict[str, Any]]:
        async with connect_tcp(server[0]) as client:
            await scribble(client, rng, top)
            zxid, then = client.last_zxid, await essence(client, top)
            await scribble(client, rng, top)
            return zxid, then, await essence(client, top)

    async def now() -> dict[str, Any]:
        async with connect_tcp(server[0]) as client:
            for path in await read_subtree(client, top):
                await client.get(path)
            return await essence(client, top)

    zxid, then, later = trio.run(live)
    code, said = run(server, top, "--at", hex(zxid), "--acls", "replace")
    assert code == 0, said
    assert trio.run(now) == later, "without --go nothing is changed"
    code, said = run(server, top, "--at", hex(zxid), "--go", "--acls", "replace")
    assert code == 0, said
    assert trio.run(now) == then
    back = re.search(r"--at (0x[0-9a-f]+) --go .*` takes it back", said)
    if then == later:
        assert f"{top} is as it was" in said
    else:
        assert back is not None
        code, said = run(server, top, "--at", back[1], "--go", "--acls", "replace")
        assert code == 0, said
        assert trio.run(now) == later


def test_undo_defaults_to_dry_run(server: tuple[str, Path]) -> None:
    async def live() -> int:
        async with connect_tcp(server[0]) as client:
            await client.create("/said", b"blue")
            await client.create("/said/old", b"1")
            zxid = client.last_zxid
            await client.set("/said", b"red")
            await client.delete("/said/old")
            await client.create("/said/new", b"2")
            return zxid

    zxid = trio.run(live)
    code, said = run(server, "/said", "--at", hex(zxid))
    assert code == 0
    totals, *steps, last = said.splitlines()
    assert re.fullmatch(
        f"Restoring /said to {zxid:#x}, .* UTC would create 1 znode, change 1 znode and delete 1 znode.", totals
    )
    assert steps == ["would change /said", "    -red", "    +blue", "would create /said/old", "would delete /said/new"]
    options = f"--ensemble {server[0]} --data-dir {server[1]}"
    assert last == f"Nothing was changed. `trioquorum undo /said --at {zxid:#x} --go {options}` makes these changes."
    code, said = run(server, "/said", "--at", hex(zxid), "--json")
    steps = [json.loads(line) for line in said.splitlines() if line.startswith("{")]
    assert (code, [each["do"] for each in steps]) == (0, ["set", "create", "delete"])


def test_undo_without_permission_refuses_before_its_first_write(server: tuple[str, Path]) -> None:
    async def live() -> int:
        async with connect_tcp(server[0]) as client:
            await client.create("/locked", b"blue", acl=NO_DELETES)
            await client.create("/locked/acl")
            zxid = client.last_zxid
            await client.set_acl("/locked/acl", NAMED)
            await client.set("/locked/acl", b"red")
            await client.create("/locked/new")
            return zxid

    zxid = hex(trio.run(live))
    code, said = run(server, "/locked", "--at", zxid, "--go", "--acls", "replace")
    assert code == 6
    assert "/locked: not allowed: deleting its children needs the DELETE permission" in said
    assert "nothing was changed" in said
    assert "would" not in run(server, "/locked", "--at", zxid, "--acls", "replace")[1], "the dry run refuses too"
    assert "would change /locked/acl" in run(server, "/locked/acl", "--at", zxid, "--acls", "replace")[1]


def test_undo_below_deleted_parent_is_rejected(server: tuple[str, Path]) -> None:
    async def live() -> int:
        async with connect_tcp(server[0]) as client:
            await client.create("/whole")
            await client.create("/whole/part")
            zxid = client.last_zxid
            await client.delete("/whole", recursive=True)
            return zxid

    zxid = hex(trio.run(live))
    code, said = run(server, "/whole/part", "--at", zxid, "--go")
    assert code == 2
    assert said.startswith(f"trioquorum: /whole no longer exists either; `trioquorum undo /whole --at {zxid} --go ")
    assert run(server, "/whole", "--at", zxid, "--go")[0] == 0


def test_undo_skips_and_reports_ephemerals(server: tuple[str, Path]) -> None:
    async def live() -> None:
        async with connect_tcp(server[0]) as client:
            await client.create("/eph")
            zxid = client.last_zxid
            await client.create("/eph/group")
            await client.create("/eph/group/mine", ephemeral=True)
            await client.create("/eph/gone")
            undo_all = partial(run, server, "/eph", "--at", hex(zxid), "--go")
            code, said = await trio.to_thread.run_sync(undo_all)
            assert (code, "nothing was changed" in said, bool(await client.exists("/eph/gone"))) == (1, True, True)
            code, said = await trio.to_thread.run_sync(undo_all, "--partial")
            assert code == 0, said
            assert "skipping /eph/group/mine: it is ephemeral" in said
            assert "skipping /eph/group: it has an ephemeral descendant" in said
            assert sorted(await read_subtree(client, "/eph")) == ["/eph", "/eph/group", "/eph/group/mine"]

    trio.run(live)


def wanted(path: str, data: bytes) -> TargetZnode:
    return TargetZnode(path=path, data=data, acl=OPEN)


@pytest.mark.parametrize("anew", [False, True])
def test_undo_does_not_overwrite_concurrent_change(server: tuple[str, Path], *, anew: bool) -> None:
    async def live() -> None:
        async with connect_tcp(server[0]) as client:
            await client.create("/race", b"now")
            await client.create("/race/a", b"now")
            plan = make_plan({"/race": wanted("/race", b"then")}, await read_subtree(client, "/race"))
            assert [step.do for step in plan.steps] == ["set", "delete"]
            if anew:  # with the same version
                await client.delete("/race/a")
                await client.create("/race/a", b"theirs")
            else:
                await client.set("/race/a", b"theirs")
            with pytest.raises(ConcurrentModification) as refused:
                await execute_plan(client, plan)
            assert refused.value.path == "/race/a"
            assert (await client.get("/race"))[0] == b"now", "nothing of the transaction was done"
            await client.delete("/race", recursive=True)

    trio.run(live)


def test_undo_reports_concurrently_recreated_node(server: tuple[str, Path], monkeypatch: Any) -> None:
    async def live() -> str:
        async with connect_tcp(server[0]) as client:
            await client.create("/anew", b"then")
            zxid = client.last_zxid
            await client.delete("/anew")
            await client.create("/anew", b"now")
            return hex(zxid)

    async def check_too_early(client: Client, steps: list[Step]) -> None:
        await check(client, steps)
        await client.delete("/anew")
        await client.create("/anew", b"theirs")

    zxid, check = trio.run(live), executor._check
    monkeypatch.setattr(executor, "_check", check_too_early)
    code, said = run(server, "/anew", "--at", zxid, "--go")
    assert code == 7
    assert "/anew was deleted and created again meanwhile, and is overwritten" in said
    found = re.search(r"`trioquorum (get /anew --at 0x[0-9a-f]+) .*` shows what it held", said)
    assert found is not None
    assert CliRunner().invoke(app, [*found[1].split(), "--data-dir", str(server[1])]).output == "theirs"


def test_multi_transaction_undo_resumes_after_interruption(server: tuple[str, Path]) -> None:
    async def live() -> None:
        async with connect_tcp(server[0]) as client:
            then = {"/much": wanted("/much", b"")}
            then |= {path: wanted(path, bytes(90_000)) for path in (f"/much/{number:02}" for number in range(20))}
            plan = make_plan(then, {})
            assert len(plan.transactions()) > 3
            done: list[int] = []
            scope = trio.CancelScope()

            def note(number: int) -> None:
                done.append(number)
                if number == 2:
                    scope.cancel()

            with scope:
                await execute_plan(client, plan, note)
            assert done == [1, 2]
            rest = make_plan(then, await read_subtree(client, "/much"))
            assert 0 < len(rest.steps) < len(plan.steps)
            await execute_plan(client, rest)
            assert make_plan(then, await read_subtree(client, "/much")) == Plan(steps=[], left={})

    trio.run(live)
