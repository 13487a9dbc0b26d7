"""Long work runs in slices; later work waits in order, and none is lost."""

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

import pytest
import trio

from tests.server.pipeline.large_requests import MANY, MANY_WATCHES, nothing, set_watches
from tests.simulator.kit import assert_all_equal
from trioquorum.client import Client, WatchEvent
from trioquorum.events import Events
from trioquorum.limits import SLICE_READ_NODES, SLICE_WRITE_NODES, Limits
from trioquorum.server.pipeline import connection_state as pipeline_client
from trioquorum.server.pipeline.slices import DEFERRED_PER_SLICE, SlicedApply, SlicedReplies, Slices
from trioquorum.server.pipeline.throttling import HeldClients, InFlight
from trioquorum.server.storage.applier import Applier, CommittedLog
from trioquorum.server.storage.log_queue import LogQueue
from trioquorum.testing import MemoryEnsemble, open_ensemble
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.watches import WATCHES_PER_SLICE
from trioquorum.wire.client import MULTI_END
from trioquorum.wire.long_txn import PARTS_PER_SLICE
from trioquorum.wire.records import OPEN_ACL_LIST, ChildrenResponse, MultiHeader, Op, PathWatchRequest, SetWatches2
from trioquorum_transports.memory import MemoryNetwork


class Work:
    """Work that takes ``steps`` steps and records each in ``notes``."""

    def __init__(self, slices, steps, notes, name):
        self.slices, self.left, self.notes, self.name = slices, steps, notes, name

    def begin(self):
        self.slices.begin(self.step)

    def step(self):
        self.notes.append(self.name)
        self.left -= 1
        return not self.left


def test_later_work_is_deferred_in_order():
    notes, asked = [], []
    slices = Slices()
    slices.on_busy = partial(asked.append, True)
    slices.in_order(partial(notes.append, "before"))
    Work(slices, 3, notes, "first").begin()
    assert asked == [True]
    slices.in_order(partial(notes.append, 1))
    slices.in_order(Work(slices, 2, notes, "second").begin)
    slices.in_order(partial(notes.append, 2))
    assert notes == ["before", "first"]
    slices.run_slice()
    assert notes == ["before", "first", "first"]
    slices.run_slice()
    assert notes == ["before", "first", "first", "first", 1, "second"]
    assert slices.busy
    slices.finish()
    assert notes[6:] == ["second", 2]
    assert not slices.busy


def test_work_runs_synchronously_without_scheduler():
    notes = []
    Work(slices := Slices(), 5, notes, "work").begin()
    assert (len(notes), slices.busy) == (5, False)


def test_deferred_queue_is_drained_in_slices():
    notes = []
    slices = Slices()
    slices.on_busy = list
    Work(slices, 2, [], "work").begin()
    for number in range(2 * DEFERRED_PER_SLICE):
        slices.in_order(partial(notes.append, number))
    slices.run_slice()
    assert (len(notes), slices.busy) == (DEFERRED_PER_SLICE, True)
    slices.finish()
    assert notes == list(range(2 * DEFERRED_PER_SLICE))


def test_many_short_jobs_do_not_recurse():
    notes = []
    slices = Slices()
    slices.on_busy = list
    Work(slices, 2, [], "work").begin()
    for number in range(5000):
        slices.in_order(Work(slices, 1, notes, number).begin)
    slices.run_slice()
    assert (0 < len(notes) <= DEFERRED_PER_SLICE, slices.busy) == (True, True)
    slices.finish()
    assert notes == list(range(5000))


# Sessions with very many ephemerals end bit by bit, at every peer, and nobody sees half of that.


async def lock(client: Client, first: int, last: int) -> None:
    transaction = client.transaction()
    for number in range(first, last):
        transaction.create(f"/locks/{number:05}", ephemeral=True)
    await transaction.commit()


async def count_turns(ensemble: MemoryEnsemble, turns: dict[int, int]) -> None:
    """Count the event loop turns in which each peer's tree has a partly applied transaction."""
    while True:
        for peer in ensemble.running():
            turns[peer] += not ensemble.peers[peer].database.tree.whole
        await trio.lowlevel.checkpoint()


async def look(client: Client, seen: list[tuple[int, bool, bool]]) -> None:
    """Repeatedly read the znodes that are being changed, and one that is not."""
    while True:
        first = await client.exists("/locks/00000")
        children = await client.get_children("/locks")
        last = await client.exists(f"/locks/{MANY - 1:05}")
        seen.append((len(children), first is not None, last is not None))
        assert await client.get("/other")
        await trio.sleep(0.001)


@pytest.mark.daily
async def test_large_transaction_is_sliced_and_appears_atomic() -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()
        seen: dict[int, list[tuple[int, bool, bool]]] = {peer: [] for peer in ensemble.peers}
        turns = dict.fromkeys(ensemble.peers, 0)
        async with trio.open_nursery() as nursery, ensemble.client() as owner:
            for path in ("/locks", "/other"):
                await owner.create(path)
            for first in range(0, MANY, 100):
                await lock(owner, first, first + 100)
            for peer in ensemble.peers:
                client = await nursery.start(partial(reader, ensemble, peer))
                await client.sync()
                nursery.start_soon(look, client, seen[peer])
            nursery.start_soon(count_turns, ensemble, turns)
            with trio.fail_after(50):
                while not all(seen.values()):
                    await trio.sleep(0.01)
                await owner.close()
                while any(found[-1] != (0, False, False) for found in seen.values()):
                    await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        for peer, found in seen.items():
            assert turns[peer] >= MANY // SLICE_WRITE_NODES
            # Between two reads all may go, but what one read tells is all or nothing, and nothing comes back.
            assert found == sorted(found, reverse=True)
            assert {children for children, _, _ in found} == {MANY, 0}
            assert found[0] == (MANY, True, True)
        await assert_all_equal(ensemble)


async def reader(
    ensemble: MemoryEnsemble, peer: int, *, task_status: trio.TaskStatus[Client] = trio.TASK_STATUS_IGNORED
) -> None:
    async with ensemble.client(peer) as client:
        task_status.started(client)
        await trio.sleep_forever()


# Answers that take long: others have their turn in between, and the client's own order stays.


REPLY_HEAD_BYTES: Final = 20


@pytest.mark.slow
async def test_large_set_watches_does_not_block_other_clients() -> None:
    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble:
        await ensemble.wait_serving()
        watches = ensemble.peers[1].database.tree.watches
        async with ensemble.client() as client, ensemble.client() as other:
            await other.create("/changed")
            answered = trio.Event()
            counts = set()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(set_watches, client, answered)
                while not answered.is_set():
                    assert await other.exists("/changed")
                    counts.add(watches.count)
            # The other client had answers while some of the watches were set.
            assert len(counts - {0, MANY_WATCHES + 1}) > 1
            # What was missed is told instead: a change of the root's children, and of a node's data.
            assert watches.count == MANY_WATCHES + 1
            # What the client asks behind it has its answer behind it.
            order: list[str] = []

            def noted(name: str) -> Callable[[bytes, int], tuple[None, int]]:
                return lambda payload, at: (order.append(name), len(payload))

            absent = SetWatches2(0, [], [f"/absent/{number}" for number in range(MANY_WATCHES)], [], [], [])
            async with trio.open_nursery() as nursery:
                nursery.start_soon(client.call, Op.SET_WATCHES2, absent.encode(), noted("watches"))
                for _ in range(3):
                    await trio.lowlevel.checkpoint()
                asked = PathWatchRequest("/changed", False)
                await client.call(Op.EXISTS, asked.encode(), noted("exists"))
            assert order == ["watches", "exists"]


async def test_disconnect_during_set_watches_removes_watches() -> None:
    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble:
        await ensemble.wait_serving()
        watches = ensemble.peers[1].database.tree.watches
        async with ensemble.client() as other:
            async with ensemble.client() as client, trio.open_nursery() as nursery:
                nursery.start_soon(set_watches, client, trio.Event())
                while not watches.count:
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()
            with trio.fail_after(20):
                while watches.count or watches.leaving:
                    await trio.sleep(0.01)
            assert await other.create("/absent") == "/absent"


@pytest.mark.slow
async def test_large_get_children_is_consistent_and_non_blocking() -> None:
    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client, ensemble.client() as other:
            await client.create("/list")
            names = [f"{number:05}" for number in range(5 * WATCHES_PER_SLICE)]
            for first in range(0, len(names), 1000):
                transaction = client.transaction()
                for name in names[first : first + 1000]:
                    transaction.create(f"/list/{name}")
                await transaction.commit()
            notifications: list[WatchEvent] = []
            answers: list[tuple[str, int]] = []

            async def ask() -> None:
                answers.append(("children", len(await client.get_children("/list", watch=notifications.append))))

            async def write() -> None:
                await other.create("/list/new")
                answers.append(("created", len(notifications)))

            async def read() -> None:
                assert await other.exists("/list/00000")
                answers.append(("read", 0))

            async with trio.open_nursery() as nursery:
                for work in (ask, write, read):
                    nursery.start_soon(work)
            await client.sync()
            assert ("children", len(names)) in answers or ("children", len(names) + 1) in answers
            # Whoever was told the list without the new one hears of it.
            assert len(notifications) == (("children", len(names)) in answers)
            assert sorted(await other.get_children("/list")) == [*names, "new"]


def reply_host(tree):
    """Return a minimal ``ReplyHost`` that pauses clients but keeps no request queues."""
    log = LogQueue(0, Limits(), Events(), 0, trio.current_time, list, list)
    held = HeldClients(InFlight(log, 10), log, 0)
    return SimpleNamespace(
        tree=tree, held=held, suspend=lambda client, *_: held.pause_reading(client), dequeue=lambda *_: None
    )


def test_queued_get_children_is_consistent() -> None:
    """A commit that arrives between the two requests is applied between the two replies."""
    tree = DataTree()
    names = [f"{number:05}" for number in range(3 * SLICE_READ_NODES)]
    for zxid, name in enumerate(["", *names], 1):
        tree.create(f"/list/{name}".rstrip("/"), b"", OPEN_ACL_LIST, 0, zxid, zxid, 0)
    service = reply_host(tree)
    held = service.held
    sliced_apply = service.sliced_apply = SlicedApply(Applier(tree, CommittedLog(10), Events()), service, 0)
    sliced_apply.on_busy = list
    answers = SlicedReplies(service, 0)
    driver: Any = SimpleNamespace(output_ready=lambda client: None, resume=lambda client: None)
    first, second = (pipeline_client.ClientState(driver, "", [], 0.0) for _ in range(2))
    asked = bytes(8) + PathWatchRequest("/list", False).encode()
    answers.answer(first, Op.GET_CHILDREN, 1, asked)
    sliced_apply.in_order(partial(tree.delete, f"/list/{names.pop()}", len(names) + 5))
    answers.answer(second, Op.GET_CHILDREN, 1, asked)
    assert (first.held, second.held) == (True, True)
    sliced_apply.finish()
    assert (first.held, second.held, held.unread_sessions()) == (False, False, {})
    for client, missing in ((first, 0), (second, 1)):
        body = b"".join(client.outbox)[REPLY_HEAD_BYTES:]
        response, end = ChildrenResponse.decode_from(body, 0)
        assert (len(response.children or ()), end) == (3 * SLICE_READ_NODES - missing, len(body))


@pytest.mark.parametrize("op", [Op.GET_CHILDREN, Op.GET_CHILDREN2, Op.MULTI_READ, Op.GET_ALL_CHILDREN_NUMBER])
def test_commit_waits_for_current_read_but_not_queued_reads(op) -> None:
    tree = DataTree()
    for zxid, name in enumerate(["", *map(str, range(2 * SLICE_READ_NODES + 1))], 1):
        tree.create(f"/list/{name}".rstrip("/"), b"", OPEN_ACL_LIST, 0, zxid, zxid, 0)
    service = reply_host(tree)
    sliced_apply = service.sliced_apply = SlicedApply(Applier(tree, CommittedLog(10), Events()), service, 0)
    sliced_apply.on_busy = list
    answers = SlicedReplies(service, 1 << 20)
    driver: Any = SimpleNamespace(output_ready=lambda client: None, resume=lambda client: None)
    herd = [pipeline_client.ClientState(driver, "", [], 0.0) for _ in range(30)]
    body = PathWatchRequest("/list", False).encode()
    if op == Op.MULTI_READ:
        body = MultiHeader(Op.GET_CHILDREN, False, -1).encode() + body + MULTI_END
    for client in herd:
        answers.answer(client, op, 1, bytes(8) + body)
    answered_at_commit = []
    sliced_apply.in_order(lambda: answered_at_commit.append(sum(bool(client.outbox) for client in herd)))
    sliced_apply.finish()
    assert answered_at_commit == [1]
    assert len({b"".join(client.outbox) for client in herd}) == 1
    assert not any(client.held for client in herd)


async def test_large_multi_read_yields_to_event_loop() -> None:
    part = MultiHeader(Op.GET_CHILDREN, False, -1).encode() + PathWatchRequest("/", False).encode()
    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            answered = trio.Event()

            async def ask() -> None:
                await client.call(Op.MULTI_READ, part * MANY_WATCHES + MULTI_END, nothing)
                answered.set()

            turns = 0
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                while not answered.is_set():
                    await trio.lowlevel.checkpoint()
                    turns += 1
            assert turns > MANY_WATCHES // PARTS_PER_SLICE
