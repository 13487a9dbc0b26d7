"""Clients and servers that have seen newer data than a restored backup contains."""

from functools import partial

import msgspec
import pytest
import trio

from tests.protocol.recovery.disks import (
    WRITES,
    disk_states,
    files_of,
    own_disk,
    recovered,
    restored,
    unchecked_ensemble,
    without,
)
from tests.simulator.kit import events_of
from trioquorum.client import State
from trioquorum.config import Settings
from trioquorum.errors import TrioquorumError
from trioquorum.events import (
    ClientAhead,
    ClientsRefused,
    DataQuarantined,
    FormerVotersMissing,
    HistoryKept,
    SessionRolledBack,
)
from trioquorum.server.storage import quarantine
from trioquorum.server.storage.log_format import HEADER, parse_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.testing.seeded import run

LONG_SESSIONS = Settings(max_session_timeout_ms=600_000)


async def with_restore(saved, _):
    return await restored(saved)


async def with_recover(saved, _):
    return await recovered(saved)


async def by_copying_data_files(saved, now):
    return without(now, "log.", "snapshot.") | without(saved, "origin", "complete", "accepted", "current", "tmp.")


async def by_copying_the_directory(saved, _):
    return saved


async def _roll_back(how, peers, restarts):
    """One client has seen only what the backup holds; the other one takes a lock afterwards."""
    async with unchecked_ensemble(peers, alone=peers == 1, settings=LONG_SESSIONS) as ensemble:
        await ensemble.start()
        await ensemble.wait_serving()
        connect = partial(ensemble.client, session_timeout_ms=600_000)
        idle_states, holder_states = [], []
        async with (
            connect(node="idle", on_state=idle_states.append) as idle,
            connect(on_state=holder_states.append) as holder,
        ):
            await idle.create("/idle", ephemeral=True)
            await trio.sleep(0.1)
            saved = files_of(ensemble.peers[1])
            for peer in ensemble.peers.values():
                ensemble.network.cut("idle", peer.node)
            await holder.create("/lock", ephemeral=True)
            for _ in range(restarts):
                await ensemble.stop()
                await ensemble.start()
                await ensemble.wait_serving()
                await trio.sleep(5)
                await holder.set("/lock", b"seen in a later epoch")
            await ensemble.crash()
            for peer in ensemble.peers.values():
                peer.disk = MemoryDisk(await how(saved, files_of(peer)))
                peer.disk.copied_in = how is by_copying_data_files
            ensemble.heal()
            await ensemble.start()
            await ensemble.wait_serving()
            await trio.sleep(15)
            async with ensemble.client() as other:
                await other.create("/lock", ephemeral=True)
                await trio.sleep(15)
            assert State.EXPIRED in holder_states
            assert events_of(ensemble, SessionRolledBack)
            await idle.sync("/")
            assert await idle.exists("/idle")
            assert State.EXPIRED not in idle_states


@pytest.mark.sampled(4)
@pytest.mark.slow
@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize(
    ("how", "restarts"),
    [
        *((how, restarts) for how in (with_restore, with_recover, by_copying_data_files) for restarts in (0, 2)),
        (by_copying_the_directory, 0),
    ],
)
def test_only_a_client_that_has_seen_undone_writes_loses_its_session(how, restarts, peers):
    run(0, _roll_back, how, peers, restarts)


@pytest.mark.parametrize("peers", [1, 3])
async def test_restore_into_a_running_ensemble_expires_a_client_that_has_seen_more(autojump_clock, peers):
    async def pieces(chunks):  # noqa: ASYNC900
        for chunk in chunks:
            yield chunk

    async with unchecked_ensemble(peers, alone=peers == 1) as ensemble:
        await ensemble.start()
        leader = ensemble.peers[await ensemble.wait_serving()]
        states = []
        async with ensemble.client(1, on_state=states.append) as client:
            await client.create("/config", b"good")
            await trio.sleep(0.1)
            chunks = list(snapshot_chunks(leader.database.tree, leader.database.last_zxid, 1000))
            await client.set("/config", b"undone")
            await leader.leadership.restore(await leader.database.receive(pieces(chunks)))
            await trio.sleep(5)
        assert State.EXPIRED in states


async def test_client_ahead_of_an_emptied_server_is_logged(autojump_clock):
    async with unchecked_ensemble(1, alone=True) as ensemble:
        await ensemble.start()
        async with ensemble.client() as client:
            await client.create("/a")
            await ensemble.crash()
            ensemble.peers[1].disk = MemoryDisk()
            await ensemble.start()
            await trio.sleep(8)
        [happening] = events_of(ensemble, ClientAhead)
        assert (happening.event.client_zxid, happening.event.zxid) == (2, 0)


@pytest.mark.parametrize("state", ["torn snapshot", "newest log lost", "log directory lost", "empty"])
def test_incomplete_replica_serves_no_read_only_client(state):
    """A torn snapshot could show such clients part of a later transaction (simulator seed 717233586014)."""
    files = disk_states()[state].files

    async def scenario():
        async with unchecked_ensemble(settings=Settings(read_only_enabled=True)) as ensemble:
            ensemble.peers[1].disk = MemoryDisk(files)
            await ensemble.start(1)
            await trio.sleep(5)
            with pytest.raises(TrioquorumError):
                async with ensemble.client(1, read_only=True):
                    pass
            assert "incomplete" in events_of(ensemble, ClientsRefused)[0].event.reason

    run(0, scenario)


async def test_new_server_ids_wait_for_the_old_list_and_say_so(autojump_clock):
    async with unchecked_ensemble() as old:
        await old.start()
        await old.wait_serving()
        async with old.client() as client:
            await client.create("/kept")
        await old.stop()
    async with unchecked_ensemble(6) as new:
        for peer in (4, 5, 6):
            config = new.peers[peer].config
            new.peers[peer].config = msgspec.structs.replace(config, peers=config.peers[3:])
            new.peers[peer].disk = MemoryDisk(files_of(old.peers[peer - 3]))
        await new.start(4, 5, 6)
        await new.wait_until(lambda: len(events_of(new, FormerVotersMissing)) == 3)
        refusal = events_of(new, FormerVotersMissing)[0].event
        assert refusal.voters == (1, 2, 3)
        assert "`trioquorum recover DATA_DIR...`" in refusal.remedy
        await new.stop()
        for peer in (4, 5, 6):
            new.peers[peer].disk = MemoryDisk(await recovered(files_of(new.peers[peer])))
        await new.start(4, 5, 6)
        assert "/kept" in new.peers[await new.wait_serving()].database.tree.nodes


@pytest.mark.slow
def test_server_refuses_a_leader_whose_history_forked_in_an_earlier_epoch():
    """The leader has a higher epoch and a higher zxid by then, so only its gaps show that it lacks committed writes."""
    disks = disk_states()

    async def scenario():
        async with unchecked_ensemble() as ensemble:
            for peer, state in enumerate(("behind", "behind", "current"), 1):
                ensemble.peers[peer].disk = own_disk(peer, disks[state].files)
            for _ in range(2):
                await ensemble.stop()
                await ensemble.start(1, 2)
                await ensemble.wait_serving()
                async with ensemble.client(1, 2) as client:
                    await client.create("/diverged", sequence=True)
            await ensemble.start(3)
            await ensemble.wait_until(lambda: ensemble.peers[3].established or events_of(ensemble, HistoryKept))
            assert set(WRITES) <= set(ensemble.peers[3].database.tree.nodes), "committed writes were discarded"

    run(0, scenario)


async def test_stopping_server_records_its_last_commit(autojump_clock):
    """Otherwise it would follow a rolled-back majority that lacks only the writes of its last second."""
    async with unchecked_ensemble() as ensemble:
        await ensemble.start()
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            await client.create("/last")
            zxid = (await client.exists("/last")).czxid
        await ensemble.stop()
        await ensemble.start(leader)
        assert ensemble.peers[leader].database.origin.committed >= zxid, "the last commit was not recorded"


async def _diverge(ensemble, paths):
    """Let the leader log writes that no other server gets, and rejoin after the others have moved on."""
    leader = await ensemble.wait_serving()
    others = [peer for peer in ensemble.peers if peer != leader]
    async with ensemble.client(leader) as client, trio.open_nursery() as nursery:
        await trio.sleep(0.1)
        ensemble.partition([leader], others)
        for path in paths:
            nursery.start_soon(client.create, path)
        await trio.sleep(0.1)
        ensemble.power_off()
        nursery.cancel_scope.cancel()
    await ensemble.wait_down(*ensemble.peers)
    ensemble.heal()
    await ensemble.start(*others)
    await ensemble.wait_serving()
    async with ensemble.client(*others) as client:
        await client.create("/later", sequence=True)
    await ensemble.start(leader)
    await ensemble.wait_serving()
    return leader


@pytest.mark.parametrize("snapshots", [False, True], ids=["TRUNC", "SNAP"])
async def test_discarded_transactions_are_quarantined(autojump_clock, snapshots):
    async with unchecked_ensemble(settings=Settings(force_snapshot_sync=snapshots)) as ensemble:
        await ensemble.start()
        peer = await _diverge(ensemble, ["/lost-1", "/lost-2"])
        [happening] = events_of(ensemble, DataQuarantined)
        [name] = happening.event.files
        records = parse_records(
            bytes(ensemble.peers[peer].disk.quarantine.files[name]), len(HEADER), whole=True
        ).records
        assert happening.event.transactions == len(records) == 2
        assert all(b"/lost-" in payload for _, payload in records)
        assert "/lost-1" not in ensemble.peers[peer].database.tree.nodes


async def test_quarantine_is_bounded(autojump_clock, monkeypatch):
    monkeypatch.setattr(quarantine, "BYTES_MAX", 1000)
    async with unchecked_ensemble() as ensemble:
        for peer in ensemble.peers.values():
            peer.disk.quarantine = MemoryDisk({"log.1.1": bytes(600), "log.5.2": bytes(600), "notes": bytes(5000)})
        await ensemble.start()
        peer = await _diverge(ensemble, ["/lost"])
        assert {name.rpartition(".")[2] for name in ensemble.peers[peer].disk.quarantine.files} == {"2", "3", "notes"}


def test_acknowledged_writes_are_quarantined_if_a_majority_was_rolled_back_unnoticed():
    """The limit in ops/docs/guarantees.md: the third server crashed before it had noted these writes as committed."""
    disks = disk_states()

    async def scenario():
        async with unchecked_ensemble() as ensemble:
            for peer, state in enumerate(("behind", "behind", "just crashed"), 1):
                ensemble.peers[peer].disk = own_disk(peer, disks[state].files)
            await ensemble.start(1, 2)
            await ensemble.wait_serving()
            await ensemble.start(3)
            await ensemble.wait_serving()
            saved = b"".join(ensemble.peers[3].disk.quarantine.files.values())
            assert all(path.encode() in saved for path in WRITES[disks["behind"].holds :])

    run(0, scenario)
