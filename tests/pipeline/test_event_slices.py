"""Writes with many watchers let other tasks run in between, and a watcher still gets each event before its change."""

from collections import Counter
from types import SimpleNamespace

import pytest
import trio

from trioquorum.events import Events
from trioquorum.limits import Limits
from trioquorum.pipeline.slices import DEFERRED_COMMITS_MAX, SlicedApply
from trioquorum.storage.applier import Applier, CommittedLog
from trioquorum.testing import open_ensemble
from trioquorum.tree.data_tree import EVENTS_PER_NODE, DataTree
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


def test_commits_that_wait_for_a_pause_are_bounded_and_keep_their_order():
    tree, applied = DataTree(), []

    def apply(number):
        applied.append(number)
        tree.watches.events = tree.slice_events
        sliced_apply.pause()

    sliced_apply = SlicedApply(Applier(tree, CommittedLog(10), Events()), SimpleNamespace(apply=apply), 0)
    sliced_apply.on_busy = list
    apply(0)
    for number in range(1, DEFERRED_COMMITS_MAX + 50):
        assert sliced_apply.accept(number)
        assert len(applied) == max(number + 1 - DEFERRED_COMMITS_MAX, 1)
    sliced_apply.finish()
    assert applied == list(range(DEFERRED_COMMITS_MAX + 50))
