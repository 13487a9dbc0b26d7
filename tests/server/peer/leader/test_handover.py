"""Leadership handover, before a leader stops or on request."""

from itertools import pairwise

import pytest
import trio
from trio.testing import MockClock

from tests.server.peer.leadership import leaderships
from trioquorum.errors import NotHandedOver, TrioquorumError
from trioquorum.events import Elected, Event, StateChanged
from trioquorum.server.peer.learner_master.handler import LearnerHandler
from trioquorum.testing import open_ensemble, seeded
from trioquorum.wire.quorum import PacketType
from trioquorum_transports.memory import MemoryNetwork


async def test_successor_leads_without_election(autojump_clock: MockClock) -> None:
    elected: list[Event] = []
    async with open_ensemble(MemoryNetwork(), peers=3, observers=1, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start()
        first = await ensemble.wait_serving()
        ensemble.subscribe(lambda _, event: elected.append(event) if isinstance(event, Elected) else None)
        async with ensemble.client() as client:
            await client.create("/a", b"1")
            for successor in [peer for peer in (1, 2, 3) if peer != first]:
                began = trio.current_time()
                leader = ensemble.leader()
                assert leader is not None
                assert await held[leader].hand_over(successor) == successor
                assert await ensemble.wait_serving(1, 2, 3, 4) == successor
                assert trio.current_time() - began < 0.1
                await client.set("/a", b"2")
    assert elected == []


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(8))
def test_wait_serving_after_handover_in_new_ensemble_returns_successor(seed: int) -> None:
    async def hand_over() -> None:
        async with open_ensemble(MemoryNetwork(), peers=3) as ensemble:
            leader = await ensemble.wait_serving()
            successor = await ensemble.peers[leader].leadership.hand_over()
            assert await ensemble.wait_serving() == successor

    seeded.run(seed, hand_over)


@pytest.mark.slow
async def test_handover_under_load_keeps_acknowledged_writes(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3, flush_latency_s=0.002, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start()
        leader = await ensemble.wait_serving()
        acknowledged: list[str] = []

        async def write(name: str) -> None:
            async with ensemble.client(request_timeout_ms=1000) as client:
                for number in range(10_000):
                    try:
                        acknowledged.append(await client.create(f"/{name}-{number}"))
                    except Exception:  # noqa: BLE001  (whether it was written is not known)
                        await trio.sleep(0.001)

        async with trio.open_nursery() as nursery:
            for name in "abc":
                nursery.start_soon(write, name)
            for _ in range(6):
                await trio.sleep(0.05)
                before = len(acknowledged)
                await held[leader].hand_over()
                leader = await ensemble.wait_serving()
                await trio.sleep(0.05)
                assert len(acknowledged) > before
            nursery.cancel_scope.cancel()
        async with ensemble.client(leader) as client:
            await client.sync("/")
            assert {f"/{name}" for name in await client.get_children("/")} >= set(acknowledged)


@pytest.mark.slow
async def test_query_that_directly_follows_uptodate_is_answered(autojump_clock: MockClock, monkeypatch) -> None:
    receive, handlers = LearnerHandler._receive, []

    async def query_and_receive(handler):
        assert handler.send_handover_query()
        handlers.append(handler)
        await receive(handler)

    monkeypatch.setattr(LearnerHandler, "_receive", query_and_receive)
    async with open_ensemble(MemoryNetwork(), peers=9):
        await trio.sleep(0.1)
        assert [handler.handover_zxid is not None for handler in handlers] == [True] * 8


async def test_handover_of_empty_epoch(autojump_clock: MockClock) -> None:
    """Some peers then have the epoch's start as their last zxid, and the successor has an earlier zxid."""
    async with open_ensemble(MemoryNetwork(), peers=3, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start(1, 2)
        leader = await ensemble.wait_serving(1, 2)
        await ensemble.start(3)  # gets a snapshot
        await ensemble.wait_serving()
        successor = 3 - leader
        began = trio.current_time()
        assert await held[leader].hand_over(successor) == successor
        assert await ensemble.wait_serving() == successor
        assert trio.current_time() - began < 0.1


async def test_handover_fails_without_eligible_successor(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start()
        leader = await ensemble.wait_serving()
        one, other = (peer for peer in (1, 2, 3) if peer != leader)
        with pytest.raises(NotHandedOver, match="does not lead"):
            await held[one].hand_over()
        await ensemble.stop(one)
        with pytest.raises(NotHandedOver, match=f"peer {one} cannot"):
            await held[leader].hand_over(one)
        assert await held[leader].hand_over(leader) == leader
        # The other one alone would be no quorum once this one is gone.
        with pytest.raises(NotHandedOver, match="no follower can"):
            await held[leader].hand_over(leaves=True)
        assert await ensemble.wait_serving() == leader
        assert await held[leader].hand_over() == other


@pytest.mark.slow
async def test_peer_without_handover_support_is_not_chosen(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Earlier versions ignore the packet during broadcast; writes continue, and an election remains the fallback."""
    from trioquorum.zab import learner

    receive = learner.Learner.receive_batch

    def deaf(self: learner.Learner, packets: list) -> list:  # type: ignore[type-arg]
        return receive(self, [packet for packet in packets if packet.type != PacketType.HANDOVER])

    monkeypatch.setattr(learner.Learner, "receive_batch", deaf)
    async with open_ensemble(MemoryNetwork(), peers=3, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start()
        leader = await ensemble.wait_serving()
        states: list[StateChanged] = []
        ensemble.subscribe(lambda _, event: states.append(event) if isinstance(event, StateChanged) else None)
        with pytest.raises(NotHandedOver):
            await held[leader].hand_over(leaves=True)
        assert states == []
        await ensemble.stop(leader)
        assert await ensemble.wait_serving() != leader


async def test_crashed_successor_is_replaced(autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start()
        leader = await ensemble.wait_serving()

        def dies_when_named(peer: int, event: Event) -> None:
            if isinstance(event, StateChanged) and event.new == "leading" and peer != leader:
                ensemble.power_off(peer)

        quiet = ensemble.subscribe(dies_when_named)
        successor = await held[leader].hand_over()
        await ensemble.wait_until(lambda: not ensemble.peers[successor].running)
        quiet()
        began = trio.current_time()
        assert await ensemble.wait_serving() != successor
        assert trio.current_time() - began < 10


def test_handover_packet_type_is_unused_by_java() -> None:
    assert PacketType.HANDOVER > PacketType.INFORMANDACTIVATE
    assert PacketType.HANDOVER == 0x14


@pytest.mark.slow
async def test_handover_pauses_writes_for_less_than_50_ms(autojump_clock: MockClock) -> None:
    """Flushes take 2 ms here. An election would have to wait for votes and for clients to reconnect."""
    async with open_ensemble(MemoryNetwork(), peers=3, flush_latency_s=0.002, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start()
        leader = await ensemble.wait_serving()
        times: list[float] = []

        async def write(name: str) -> None:
            async with ensemble.client(request_timeout_ms=1000) as client:
                for number in range(10_000):
                    try:
                        await client.create(f"/{name}-{number}")
                    except TrioquorumError:
                        await trio.sleep(0.001)
                    else:
                        times.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            for name in "abc":
                nursery.start_soon(write, name)
            await trio.sleep(0.1)
            await held[leader].hand_over(leaves=True)
            await ensemble.stop(leader)
            await trio.sleep(0.2)
            nursery.cancel_scope.cancel()
        assert max(later - earlier for earlier, later in pairwise(times)) < 0.05, max(
            later - earlier for earlier, later in pairwise(times)
        )


@pytest.mark.slow
@pytest.mark.parametrize("restarted", ["old leader", "bystander"])
async def test_peer_restarted_after_handover_follows_successor(restarted: str, autojump_clock: MockClock) -> None:
    """A handover has no votes, so the stale votes from before it must not make the old leader lead again."""
    async with open_ensemble(MemoryNetwork(), peers=3, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start()
        for _ in range(4):
            old = await ensemble.wait_serving()
            successor = await held[old].hand_over()
            peer = old if restarted == "old leader" else ({1, 2, 3} - {old, successor}).pop()
            await ensemble.wait_serving()
            await ensemble.stop(peer)
            await trio.sleep(1)
            began = trio.current_time()
            await ensemble.start(peer)
            assert await ensemble.wait_serving(1, 2, 3) == successor
            assert trio.current_time() - began < 1
