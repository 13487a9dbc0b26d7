"""A real learner and a scripted leader: the learner's durable and visible state at each step of the handshake."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import pytest
import trio
import trio.testing
from trio.testing import MockClock

from tests.protocol.upstream.kit import Raw, RawLeader, raw_leader
from tests.server.storage.kit import create, tree_of
from tests.zab.kit import zx
from trioquorum.config import Settings
from trioquorum.events import Event, SnapshotTaken
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.simulator.checkers.trees import contents
from trioquorum.simulator.convergence import recover_tree
from trioquorum.testing import MemoryEnsemble, MemoryPeer, open_ensemble
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import CONFIG
from trioquorum.wire.quorum import PacketType as P, decode_ack_epoch
from trioquorum.zab.quorum import QuorumConfig
from trioquorum_transports.memory import MemoryNetwork

FOLLOWER, LEADER = 1, 2


@asynccontextmanager
async def follower(flush_latency_s: float = 0.0) -> AsyncIterator[tuple[MemoryEnsemble, MemoryPeer]]:
    """Yield an ensemble of two voters of which only the first is running, and that peer."""
    async with open_ensemble(MemoryNetwork(), peers=2, flush_latency_s=flush_latency_s, start=False) as ensemble:
        await ensemble.start(FOLLOWER)
        yield ensemble, ensemble.peers[FOLLOWER]


def path(zxid: int) -> str:
    """Return the path of the znode that transaction ``zxid`` creates."""
    return f"/n{zxid:x}"


async def propose(raw: Raw, *zxids: str, kind: P = P.PROPOSAL) -> None:
    for text in zxids:
        await raw.send(kind, zx(text), create(zx(text), path(zx(text))))


async def commit(raw: Raw, *zxids: str) -> None:
    for text in zxids:
        await raw.send(P.COMMIT, zx(text))


async def diff(raw: Raw, *zxids: str) -> None:
    """Send a DIFF with these transactions, each followed by its commit."""
    await raw.send(P.DIFF, zx(zxids[-1]))
    for text in zxids:
        await propose(raw, text)
        await commit(raw, text)


def nodes(tree: DataTree) -> set[str]:
    """Return the paths that the test's transactions created."""
    return {path for path in tree.nodes if path.startswith("/n")}


def made(*zxids: str) -> set[str]:
    return {path(zx(text)) for text in zxids}


def epochs(disk: MemoryDisk) -> tuple[int, int]:
    return int(disk.files["acceptedEpoch"]), int(disk.files["currentEpoch"])


def create_all(*zxids: str) -> DataTree:
    return tree_of(*map(zx, zxids))


@pytest.mark.parametrize("flush_latency_s", [0.0, 0.3])
async def test_snap_sync_then_proposals(autojump_clock: MockClock, flush_latency_s) -> None:
    """Each acknowledgement covers only durable state, and a logged proposal stays invisible until its own commit."""
    copied, proposed = ["0.1", "0.2", "0.3", "0.4"], ["6.1", "6.2", "6.3"]
    async with follower(flush_latency_s) as (ensemble, peer), raw_leader(ensemble, LEADER, zxid=zx("0.4")) as leader:

        async def read_disk():
            return epochs(peer.disk), nodes(await recover_tree(peer.disk))

        raw, ack = await leader.begin(6)
        assert (ack.zxid, decode_ack_epoch(ack.data), await read_disk()) == (0, 0, ((6, 0), set()))
        await raw.send_snapshot(zx("0.4"), create_all(*copied))
        await raw.send(P.NEWLEADER, zx("6.0"))
        await raw.take(P.ACK, zx("6.0"))
        assert await read_disk() == ((6, 6), made(*copied))
        assert "snapshot.4" in peer.disk.files
        copied.append(proposed.pop(0))  # This one is committed before the follower may serve.
        await propose(raw, "6.1")
        await commit(raw, "6.1")
        await raw.send(P.UPTODATE, -1)
        await raw.take(P.ACK, zx("6.0"))
        await raw.take(P.ACK, zx("6.1"))
        for count, zxid in enumerate(proposed, 1):
            await propose(raw, zxid)
            await raw.take(P.ACK, zx(zxid))
            assert await read_disk() == ((6, 6), made(*copied, *proposed[:count]))
        for count, zxid in enumerate(proposed):
            assert nodes(peer.database.tree) == made(*copied, *proposed[:count])
            await commit(raw, zxid)
            await trio.testing.wait_all_tasks_blocked()
        assert contents(peer.database.tree) == contents(await recover_tree(peer.disk))


async def test_diff_with_proposals_on_both_sides_of_newleader(autojump_clock: MockClock) -> None:
    """A commit in the sync, one between the ACK of NEWLEADER and UPTODATE, and one after: each is applied once."""
    async with follower() as (ensemble, peer), raw_leader(ensemble, LEADER, zxid=zx("0.3")) as leader:
        raw, _ = await leader.begin(1)
        await diff(raw, "0.1", "0.2", "0.3")
        await propose(raw, "1.1")
        await raw.send(P.NEWLEADER, zx("1.0"))
        await raw.take(P.ACK, zx("1.0"))
        assert nodes(await recover_tree(peer.disk)) == made("0.1", "0.2", "0.3")
        await commit(raw, "1.1")
        await propose(raw, "1.2")
        await raw.send(P.UPTODATE, -1)
        await raw.take(P.ACK, zx("1.0"))
        await raw.take(P.ACK, zx("1.2"))
        assert nodes(peer.database.tree) == made("0.1", "0.2", "0.3", "1.1")
        await propose(raw, "1.3")
        await raw.take(P.ACK, zx("1.3"))
        await commit(raw, "1.2", "1.3")
        await trio.testing.wait_all_tasks_blocked()
        assert nodes(peer.database.tree) == made("0.1", "0.2", "0.3", "1.1", "1.2", "1.3")
        assert contents(await recover_tree(peer.disk)) == contents(peer.database.tree)


async def test_observer_applies_informs_without_acking(autojump_clock: MockClock) -> None:
    """INFORM before and after UPTODATE is applied; an observer acknowledges NEWLEADER and no proposal."""
    observer, voter = 2, 1
    async with (
        open_ensemble(MemoryNetwork(), peers=1, observers=1, start=False) as ensemble,
        raw_leader(ensemble, voter) as leader,
    ):
        await ensemble.start(observer)
        peer = ensemble.peers[observer]
        raw, _ = await leader.begin(1, P.OBSERVERINFO)
        await diff(raw, "0.1")
        await raw.send(P.NEWLEADER, zx("1.0"))
        await raw.take(P.ACK, zx("1.0"))
        await propose(raw, "1.1", kind=P.INFORM)
        await raw.send(P.UPTODATE, -1)
        await raw.take(P.ACK, zx("1.0"))
        await propose(raw, "1.2", kind=P.INFORM)
        await raw.send(P.PING, zx("1.2"))
        # Had it acknowledged anything, that would come first.
        assert (await raw.receive()).type == P.PING
        assert nodes(peer.database.tree) == made("0.1", "1.1", "1.2")


async def rejoin(ensemble: MemoryEnsemble, leader: RawLeader, epoch: int, *zxids: str, had: str) -> MemoryPeer:
    """Reconnect the follower, expect it to report ``had``, synchronize it by DIFF, and check its memory and disk."""
    peer = ensemble.peers[FOLLOWER]
    await leader.elect(zxid=zx(zxids[-1]), peer_epoch=epoch - 1)
    raw, ack = await leader.begin(epoch)
    assert ack.zxid == zx(had)
    await diff(raw, *zxids)
    await raw.send(P.NEWLEADER, epoch << 32)
    await raw.take(P.ACK, epoch << 32)
    await raw.send(P.UPTODATE, -1)
    await raw.take(P.ACK, epoch << 32)
    await trio.testing.wait_all_tasks_blocked()
    assert contents(await recover_tree(peer.disk)) == contents(peer.database.tree)
    return peer


async def test_power_loss_after_fuzzy_snap_sync_loses_nothing(autojump_clock: MockClock) -> None:
    """The snapshot already contains the transactions that follow it; power fails right after it is written."""
    async with follower() as (ensemble, peer):
        cut: list[int] = []

        def power_cut(sid: int, event: Event) -> None:
            if isinstance(event, SnapshotTaken) and event.zxid == zx("0.2"):
                cut.append(sid)
                ensemble.power_off(sid)

        ensemble.subscribe(power_cut)
        async with raw_leader(ensemble, LEADER, zxid=zx("0.4")) as leader:
            raw, _ = await leader.begin(1)
            await raw.send_snapshot(zx("0.2"), create_all("0.1", "0.2", "0.3", "0.4"))
            await propose(raw, "0.3", "0.4")
            await commit(raw, "0.3", "0.4")
            await raw.send(P.NEWLEADER, zx("1.0"))
            await raw.hung_up()
            await ensemble.wait_down(FOLLOWER)
            assert cut == [FOLLOWER]
            assert epochs(peer.disk) == (1, 0)
            await ensemble.start(FOLLOWER)
            await rejoin(ensemble, leader, 2, "0.3", "0.4", had="0.2")
        assert nodes(peer.database.tree) == made("0.1", "0.2", "0.3", "0.4")


@pytest.mark.parametrize(
    ("torn_bytes", "had"), [(0, "0.2"), (30, "0.2"), (10_000, "1.1")], ids=["nothing of it", "a part", "all of it"]
)
async def test_diff_after_snap_with_unlogged_transaction(torn_bytes: int, had: str, autojump_clock: MockClock) -> None:
    """The snapshot is durable, and power failed while the next transaction was being written; no gap results.

    The next DIFF continues where the disk ends. A torn record is dropped, and a complete one is kept.
    """
    async with follower(flush_latency_s=0.1) as (ensemble, peer):
        async with raw_leader(ensemble, LEADER, zxid=zx("0.4")) as leader:
            raw, _ = await leader.begin(1)
            await raw.send_snapshot(zx("0.2"), create_all("0.1", "0.2"))
            await raw.send(P.NEWLEADER, zx("1.0"))
            await raw.take(P.ACK, zx("1.0"))
            await raw.send(P.UPTODATE, -1)
            await raw.take(P.ACK, zx("1.0"))
            await propose(raw, "1.1")
            await trio.sleep(0.15)  # The file is there, the record is on its way.
            await ensemble.crash(FOLLOWER, torn_bytes=torn_bytes)
            await ensemble.start(FOLLOWER)
            await rejoin(ensemble, leader, 3, *(["2.1"] if had == "1.1" else ["1.1", "2.1"]), had=had)
        assert nodes(peer.database.tree) == made("0.1", "0.2", "1.1", "2.1")


@pytest.mark.parametrize("leader_dies", [True, False], ids=["the link breaks", "power cut"])
async def test_interrupted_diff_leaves_history_unchanged(leader_dies: bool, autojump_clock: MockClock) -> None:
    """Proposals received without their commit, or without NEWLEADER, do not become part of the follower's history."""
    async with follower() as (ensemble, peer):
        async with raw_leader(ensemble, LEADER, zxid=zx("0.3")) as leader:
            raw, _ = await leader.begin(1)
            await raw.send(P.DIFF, zx("0.3"))
            await propose(raw, "0.1")
            await commit(raw, "0.1")
            await propose(raw, "0.2", "0.3")
            await trio.testing.wait_all_tasks_blocked()
            if leader_dies:
                await raw.aclose()
            else:
                await ensemble.crash(FOLLOWER)
                await ensemble.start(FOLLOWER)
            assert epochs(peer.disk) == (1, 0)
            assert nodes(await recover_tree(peer.disk)) == set()
            await rejoin(ensemble, leader, 2, "0.1", "0.2", had="0")
        assert nodes(peer.database.tree) == made("0.1", "0.2")


@pytest.mark.parametrize("after_s", [0.05, 0.15, 0.25, 0.35, 0.45, 0.55, 0.65])
async def test_current_epoch_is_persisted_only_after_diff(after_s: float, autojump_clock: MockClock) -> None:
    """currentEpoch must never claim a history that is not on disk, or the peer could wrongly win an election."""
    async with follower(flush_latency_s=0.1) as (ensemble, peer):
        acked: list[bool] = []
        async with raw_leader(ensemble, LEADER, zxid=zx("0.3")) as leader, trio.open_nursery() as nursery:
            raw, _ = await leader.begin(1)

            async def watch() -> None:
                await raw.take(P.ACK, zx("1.0"))
                acked.append(True)

            await diff(raw, "0.1", "0.2", "0.3")
            await raw.send(P.NEWLEADER, zx("1.0"))
            nursery.start_soon(watch)
            await trio.sleep(after_s)
            nursery.cancel_scope.cancel()
        await ensemble.crash(FOLLOWER)
        accepted, current = epochs(peer.disk)
        assert accepted == 1
        if current == 1 or acked:
            assert nodes(await recover_tree(peer.disk)) == made("0.1", "0.2", "0.3")
        if acked:
            assert current == 1
        if after_s == 0.05:
            assert current == 0
            assert nodes(await recover_tree(peer.disk)) == set()
        if after_s == 0.65:
            assert acked


async def test_newer_config_in_vote_is_ignored_when_reconfig_is_disabled(autojump_clock: MockClock) -> None:
    """A vote carries a newer configuration, but the peer keeps the one from its file."""
    async with follower() as (ensemble, peer), raw_leader(ensemble, LEADER, zxid=1, version=zx("0.5")) as leader:
        await leader.begin(1)
        assert [config.version for config in peer.configs] == [0]


@pytest.mark.parametrize("committed", [True, False])
async def test_newleader_config_takes_effect_when_committed(committed: bool, autojump_clock: MockClock) -> None:
    """The configuration demotes this follower to an observer, which ends its role before it serves. While it is only
    proposed, it is listed after the committed one.
    """
    enabled = Settings(reconfig_enabled=True)
    async with open_ensemble(MemoryNetwork(), peers=2, settings=enabled, start=False) as ensemble:
        await ensemble.start(FOLLOWER)
        peer = ensemble.peers[FOLLOWER]
        listed = peer.config.quorum_config().members
        newer = QuorumConfig(
            [listed[LEADER], msgspec.structs.replace(listed[FOLLOWER], role="observer")], version=zx("0.5")
        )
        async with raw_leader(ensemble, LEADER, zxid=1) as leader:
            raw, _ = await leader.begin(1)
            await raw.send(P.DIFF, 0)
            await raw.send(P.NEWLEADER, zx("1.0"), newer.text().encode())
            await raw.take(P.ACK, zx("1.0"))
            await raw.send(P.UPTODATE, -1, (newer.version if committed else 0).to_bytes(8))
            if committed:
                await raw.hung_up()
                assert [config.version for config in peer.configs] == [zx("0.5")]
                assert peer.established is None
            else:
                await raw.take(P.ACK, zx("1.0"))
                await ensemble.wait_until(lambda: peer.established is not None)
                assert [config.version for config in peer.configs] == [0, zx("0.5")]
                assert (peer.database.tree.nodes[CONFIG].data or b"").endswith(b"version=100000000")
