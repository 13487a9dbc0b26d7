"""Files that another program deletes or replaces under a running server, on a real file system."""

import shutil
from functools import partial

import pytest
import trio

from trioquorum import serve
from trioquorum.client import connect_tcp
from trioquorum.events import DamageFound, Events
from trioquorum.server.storage.disk_interface import Expectation
from trioquorum.server.storage.log_format import HEADER, HEADER_PREFIX
from trioquorum.server.storage.needed_files import expect_logs, needs_snapshot
from trioquorum.simulator.accidents import UnlinkingDisk
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork


@pytest.mark.parametrize(
    ("logs", "end", "expected"),
    [
        ([], ("", 0), []),
        ([], ("log.1", len(HEADER)), []),
        (["log.1"], ("", 0), [("log.1", 0, HEADER_PREFIX)]),
        (["log.1"], ("log.9", 500), [("log.1", 0, HEADER_PREFIX), ("log.9", 499, b"B")]),
    ],
)
def test_expect_logs(logs, end, expected):
    assert expect_logs(logs, end) == [Expectation(*each) for each in expected]


@pytest.mark.parametrize(
    ("lost", "expected"),
    [(["origin", "currentEpoch"], False), (["complete", "log.1"], True), (["snapshot.0"], True)],
)
def test_needs_snapshot(lost, expected):
    assert needs_snapshot(lost) is expected


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seals_log", [False, True])
@pytest.mark.parametrize("quiet_s", [0, 30])
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("peers", [1, 3])
async def test_compaction_is_not_reported_as_damage(peers, restarts, quiet_s, seals_log, autojump_clock):
    async with open_ensemble(MemoryNetwork(), peers=peers, alone=peers == 1) as ensemble:
        async with ensemble.client() as client:
            await client.create("/before")
        await trio.sleep(1)
        await ensemble.peers[1].database.take_snapshot(seal_log=seals_log)
        if restarts:
            await ensemble.stop(1)
            await ensemble.start(1)
        await trio.sleep(quiet_s)
        async with ensemble.client() as client:
            await client.create("/after")
        await trio.sleep(1)
        await ensemble.peers[1].database.compact()
        await trio.sleep(30)
        assert [each.event for each in ensemble.trace if isinstance(each.event, DamageFound)] == []


async def test_log_that_is_emptied_just_before_a_snapshot_does_not_prevent_a_restart(autojump_clock):
    async with open_ensemble(MemoryNetwork(), peers=1, disk=lambda _: UnlinkingDisk()) as ensemble:
        peer = ensemble.peers[1]
        async with ensemble.client() as client:
            await client.create("/before")
            peer.disk.empty("log.100000001")
            await peer.database.take_snapshot()
            await client.create("/after")
        await ensemble.stop()
        await ensemble.start()
        async with ensemble.client() as client:
            assert {"before", "after"} <= set(await client.get_children("/"))


def delete(pattern):
    return lambda directory, _: [file.unlink() for file in directory.glob(pattern)]


def empty_logs(directory, _):
    for file in directory.glob("log.*"):
        file.write_bytes(b"")


def put_back_older_logs(directory, older):
    for file in older.glob("log.*"):
        file.replace(directory / file.name)


ACCIDENTS = {
    "nothing": lambda *_: None,
    "logs": delete("log.*"),
    "snapshots": delete("snapshot.*"),
    "everything": delete("*"),
    "emptied logs": empty_logs,
    "older logs": put_back_older_logs,
}


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize("accident", ACCIDENTS)
async def test_clean_stop_saves_every_write(accident, tmp_path):
    data, found = tmp_path / "data", []

    async def run(work):
        async with trio.open_nursery() as nursery:
            hosts = await nursery.start(partial(serve, data, "127.0.0.1:0", events=Events(found.append)))
            async with connect_tcp(hosts) as client:
                result = await work(client)
            nursery.cancel_scope.cancel()
        return result

    async def write(client):
        await client.create("/first")
        await trio.sleep(2.5)  # The server lists its files a second after its start, and examines them each second.
        shutil.copytree(data / "version-2", tmp_path / "older")
        await client.create("/before")
        ACCIDENTS[accident](data / "version-2", tmp_path / "older")
        await client.create("/after")

    await run(write)
    assert any(isinstance(event, DamageFound) for event in found) == (accident != "nothing")
    assert {"first", "before", "after"} <= set(await run(lambda client: client.get_children("/")))
