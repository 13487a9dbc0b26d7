"""Writes with many watchers let other tasks run in between, and a watcher still gets each event before its change."""

from collections import Counter
from types import SimpleNamespace

import pytest
import trio

from trioquorum.events import Events
from trioquorum.limits import Limits
from trioquorum.server.pipeline.slices import DEFERRED_COMMITS_MAX, DEFERRED_PER_SLICE, PAUSED_COMMITS_MAX, SlicedApply
from trioquorum.server.storage.applier import Applier, CommittedLog
from trioquorum.testing import open_ensemble
from trioquorum.tree.data_tree import EVENTS_PER_NODE, DataTree
from trioquorum.wire.records import OPEN_ACL_LIST, Op
from trioquorum.wire.txn import MultiTxn, SetDataTxn, SubTxn, Txn, TxnHeader
from trioquorum_transports.memory import MemoryNetwork

SLICE_NODES = 40
WATCHERS = 1000


class Crowd:
    """Recursive watchers of ``/a`` in one tree. ``calls`` counts their notifications by turn of the event loop."""

    def __init__(self, tree):
        self.turn = self.events = 0
        self.calls = Counter()
        for _ in range(WATCHERS):
            watcher = Watcher(self)
            tree.watches.add_persistent("/a", watcher, recursive=True)
            tree.watches.add_persistent("/a", watcher, recursive=False)


class Watcher:
    auth = ()

    def __init__(self, crowd):
        self.crowd = crowd

    def notify(self, event_type, path, zxid):
        self.notify_all(b"", 1)

    def notify_all(self, frames, count):
        self.crowd.calls[self.crowd.turn] += 1
        self.crowd.events += count


class TurnCounter(trio.abc.Instrument):
    def __init__(self, crowd):
        self.crowd = crowd

    def after_io_wait(self, timeout):
        self.crowd.turn += 1


async def delete_by_multi(owner, paths):
    transaction = owner.transaction()
    for path in paths:
        transaction.delete(path)
    await transaction.commit()


async def delete_each(owner, paths):
    async with trio.open_nursery() as nursery:
        for path in paths:
            nursery.start_soon(owner.delete, path)


async def close_session(owner, paths):
    await owner.close()


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("delete", [delete_by_multi, delete_each, close_session])
@pytest.mark.parametrize("znodes", [SLICE_NODES // 4, SLICE_NODES])
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_events_per_turn_are_bounded_and_precede_the_change(delete, znodes, role, autojump_clock):
    paths = [f"/a/{number:02}" for number in range(znodes)]
    async with open_ensemble(MemoryNetwork(), limits=Limits(slice_write_nodes=SLICE_NODES)) as ensemble:
        leader = await ensemble.wait_serving()
        peer = leader if role == "leader" else leader % 3 + 1
        async with ensemble.client(peer) as owner, ensemble.client(peer) as reader:
            await owner.create("/a")
            for path in paths:
                await owner.create(path, ephemeral=True)
            events = []
            await reader.add_watch("/a", events.append, recursive=True)
            crowd = Crowd(ensemble.peers[peer].database.tree)
            trio.lowlevel.add_instrument(TurnCounter(crowd))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(delete, owner, paths)
                left = paths
                while left:
                    left = await reader.get_children("/a")
                    assert len(events) >= znodes - len(left)
                    await trio.sleep(0.001)
            assert sorted(event.path for event in events) == paths
            assert crowd.events == 2 * znodes * WATCHERS
            assert max(crowd.calls.values()) <= 2 * SLICE_NODES * EVENTS_PER_NODE


class LaggingPeer:
    """Applies multis of ``size`` operations, or single writes if it is 0. Their events fill at least one slice each."""

    def __init__(self, size):
        self.tree, self.size, self.committed, self.zxids = DataTree(), size, 0, []
        self.tree.create("/a", b"", OPEN_ACL_LIST, 0, -1, 0, 0)
        self.watcher = Watcher(SimpleNamespace(calls=Counter(), turn=0, events=0))
        self.tree.watches.add_persistent("/a", self.watcher, recursive=True)
        self.tree.slice_events = 1
        self.applier = Applier(self.tree, CommittedLog(10), Events())
        self.sliced_apply = SlicedApply(self.applier, self, 0)
        self.sliced_apply.on_busy = list

    def commit(self, count):
        for _ in range(count):
            self.committed += 1
            op, record = Op.SET_DATA, SetDataTxn("/a", b"", 1)
            if self.size:
                op, record = Op.MULTI, MultiTxn([SubTxn(op, record.encode())] * self.size)
            self.applier.committed_log.logged([(self.committed, b"")], 0)
            self.apply(Txn(TxnHeader(1, 1, self.committed, 0, op), record))

    def apply(self, txn):
        if not self.sliced_apply.accept(txn):
            self.applied(txn, self.applier.apply(txn))
            self.sliced_apply.pause()

    def applied(self, txn, applied):
        self.zxids.append(txn.header.zxid)


@pytest.mark.parametrize("size", [0, 2])
def test_commits_that_wait_for_events_are_bounded_and_keep_their_order(size):
    peer = LaggingPeer(size)
    peer.commit(PAUSED_COMMITS_MAX + 50)
    assert peer.committed - len(peer.zxids) == PAUSED_COMMITS_MAX + bool(size)  # One multi is in progress.
    peer.sliced_apply.finish()
    assert peer.zxids == list(range(1, peer.committed + 1))


def test_more_commits_may_wait_for_a_long_read_than_for_events():
    peer, slices = LaggingPeer(0), iter([False, True])
    peer.commit(2)
    peer.sliced_apply.finish()
    peer.sliced_apply.begin(lambda: next(slices))
    peer.commit(DEFERRED_COMMITS_MAX)
    assert peer.zxids == [1, 2]
    peer.commit(1)
    assert len(peer.zxids) > 2


@pytest.mark.parametrize("size", [0, 2])
def test_long_read_runs_between_commits_while_the_peer_keeps_lagging(size):
    peer, reads = LaggingPeer(size), []
    peer.commit(10)
    peer.sliced_apply.begin_low_priority(lambda: reads.append(peer.tree.whole) or True)
    for _ in range(10):
        peer.commit(2)
        peer.sliced_apply.run_slice()
    assert reads == [True]


@pytest.mark.parametrize("size", [0, 2])
@pytest.mark.parametrize("is_pipelined", [False, True])
def test_short_reads_share_a_pause_up_to_the_limit_of_a_slice(size, is_pipelined):
    peer, commits_seen, count = LaggingPeer(size), [], 3 * DEFERRED_PER_SLICE

    def read():
        assert peer.tree.whole
        commits_seen.append(len(peer.zxids))
        if is_pipelined and len(commits_seen) < count:
            peer.sliced_apply.begin_low_priority(read)
        return True

    peer.commit(20)
    for _ in range(1 if is_pipelined else count):
        peer.sliced_apply.begin_low_priority(read)
    peer.sliced_apply.finish()
    assert list(Counter(commits_seen).values()) == [DEFERRED_PER_SLICE] * 3


@pytest.mark.parametrize("size", [0, 2])
def test_commits_overtake_the_reads_that_follow_a_long_one(size):
    peer, commits_seen = LaggingPeer(size), []

    def read(slices):
        yield from [False] * (slices - 1)
        commits_seen.append(len(peer.zxids))
        yield True

    peer.commit(20)
    for slices in (1, 5, 1, 1):
        peer.sliced_apply.begin_low_priority(read(slices).__next__)
    peer.sliced_apply.finish()
    assert commits_seen[0] == commits_seen[1] < commits_seen[2] == commits_seen[3] < 20


@pytest.mark.parametrize("after_a_pause", [False, True])
def test_commits_that_arrive_do_not_make_a_large_transaction_block(after_a_pause):
    peer = LaggingPeer(0)
    peer.commit(int(after_a_pause))
    peer.size = peer.tree.slice_write_nodes + 1
    peer.commit(1)
    large, peer.size = peer.committed, 0
    while peer.watcher.crowd.events < 10:
        peer.sliced_apply.run_slice()
    peer.commit(2 * PAUSED_COMMITS_MAX)
    assert large not in peer.zxids
    peer.sliced_apply.finish()
    assert peer.zxids == list(range(1, peer.committed + 1))


def test_commits_that_arrive_do_not_make_a_long_read_block_after_a_pause():
    peer, slices = LaggingPeer(0), iter([False] * 10 + [True])
    peer.commit(1)
    peer.sliced_apply.begin_low_priority(lambda: next(slices))
    peer.sliced_apply.run_slice()
    peer.commit(2 * PAUSED_COMMITS_MAX)
    assert peer.zxids == [1]


@pytest.mark.parametrize("size", [0, 2])
def test_backlog_of_a_long_read_is_applied_in_slices_while_commits_arrive(size):
    peer = LaggingPeer(size)
    peer.sliced_apply.begin(iter([False, True]).__next__)
    peer.commit(10 * DEFERRED_PER_SLICE)
    for slices in range(1, 10):
        peer.sliced_apply.run_slice()
        peer.commit(1)
        assert len(peer.zxids) == slices * DEFERRED_PER_SLICE


@pytest.mark.parametrize("size", [0, 2])
def test_repeated_long_reads_do_not_let_the_backlog_grow(size):
    peer, per_turn, read_slices = LaggingPeer(size), 10, 20
    peer.commit(2)
    for _ in range(50):
        peer.sliced_apply.begin_low_priority(iter([False] * read_slices + [True]).__next__)
    for _ in range(500):
        peer.commit(per_turn)
        peer.sliced_apply.run_slice()
        assert peer.committed - len(peer.zxids) <= PAUSED_COMMITS_MAX + per_turn * (read_slices + 2)
