"""Simulated client sockets transfer arbitrary amounts per call, in order and without loss."""

from contextlib import suppress
from random import Random
from select import POLLOUT

import pytest
import trio
from trio.testing import MockClock

from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.sim_sockets import SimSocket, with_sockets
from trioquorum.simulator.simulation import simulate
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork

DATA = bytes(range(256)) * 100


class Link:
    """A fake link with capacity for ``room`` frames."""

    def __init__(self, room: int) -> None:
        self.room = room
        self.sent = b""

    def send_nowait(self, frame: bytes) -> int | None:
        """Implement ``NowaitLink.send_nowait``."""
        if not self.room:
            return None
        self.room -= 1
        self.sent += frame
        return 0


async def test_partial_sends_and_receives_preserve_data(autojump_clock: MockClock) -> None:
    link, left, pieces = Link(1000), DATA, set()
    sock = SimSocket(7, link, Random(1), lambda: None)  # type: ignore[arg-type]
    while left:
        try:
            size = sock.send(left[:100])
        except BlockingIOError:
            await trio.sleep_until(sock.full_until)
            continue
        pieces.add(size)
        left = left[size:]
    assert link.sent == DATA
    assert len(pieces) > 2
    sock.feed(DATA)
    got = [sock.recv(100)]
    while not sock.taken.is_set():
        got.append(sock.recv(100))
    assert b"".join(got) == DATA
    assert len(set(map(len, got))) > 2
    with pytest.raises(BlockingIOError):
        sock.recv(1)


async def test_full_socket_blocks_and_closed_socket_raises(autojump_clock: MockClock) -> None:
    sock = SimSocket(7, Link(0), Random(1), lambda: None)  # type: ignore[arg-type]
    with pytest.raises(BlockingIOError):
        sock.send(b"x")
    assert sock.full_until > trio.current_time()
    sock.ended()
    with pytest.raises(BrokenPipeError):
        sock.send(b"x")


async def test_clients_are_served_over_simulated_sockets(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=1, start=False) as ensemble:
        peer = ensemble.peers[1]
        peer.reaches = with_sockets(peer.reaches, Random(1))
        await ensemble.start()
        async with ensemble.client() as client:
            await client.create("/a", DATA)
            for _ in range(20):
                assert (await client.get("/a"))[0] == DATA


@pytest.mark.daily
def test_run_with_simulated_sockets_is_deterministic() -> None:
    plan = Choice(safety_s=3.0, workloads=("mixed",)).plan(2)
    first, second = (simulate(plan, hashed=True) for _ in range(2))
    assert plan.sockets
    assert first.failure is None
    assert first.digest == second.digest


async def test_send_may_succeed_before_socket_is_reported_writable(autojump_clock: MockClock) -> None:
    sock, taken = SimSocket(7, Link(1000), Random(1), lambda: None), 0  # type: ignore[arg-type]
    for _ in range(20):
        sock.full_until = trio.current_time() + 1
        assert not sock.ready(POLLOUT, trio.current_time())
        with suppress(BlockingIOError):
            taken += sock.send(b"x")
    assert 0 < taken < 20


async def test_four_letter_response_consumes_no_randomness(autojump_clock: MockClock) -> None:
    rng = Random(1)
    sock, before = SimSocket(7, Link(1000), rng, lambda: None), rng.getstate()  # type: ignore[arg-type]
    sock.feed(b"mntr")
    assert sock.recv(100) == b"mntr"
    assert [sock.send(DATA[:100]) for _ in range(50)] == [100] * 50
    assert rng.getstate() == before
