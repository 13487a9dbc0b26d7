"""A peer stays responsive between two roles. Each section is a regression test."""

import random

import pytest
import trio
from trio.testing import MockClock

from tests.kit.frame_client import Raw, others, slow_disks
from trioquorum.config import Settings
from trioquorum.errors import ConnectFailed, LinkClosed
from trioquorum.testing import open_ensemble, seeded
from trioquorum.testing.network import QUORUM_PORT
from trioquorum.transport import Address, Link, Listener
from trioquorum_transports.memory import MemoryNetwork, MemoryTransport

# ----------------------------------------------------------------------------------------------------------------------
# A peer was deaf to clients from the end of its election until it served.
#
# While a new leader and its learners agree on an epoch and share the history, which slow disks can make long, nobody
# accepted at their client ports: probes that ask ``ruok`` gave the peer up, and clients waited instead of moving on.


async def test_syncing_peer_answers_probes_and_rejects_clients_promptly(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        first = await ensemble.wait_serving()
        joining = others(ensemble, first)
        await trio.sleep(1)  # Who still notes on its disk whom it serves under stays in its role until that is done.
        slow_disks(ensemble, 3.0, joining[0])  # not so slow that a leader would give up
        await ensemble.crash(first)
        await trio.sleep(2)
        assert {ensemble.peers[peer].state for peer in joining} == {"leading", "following"}
        assert not any(ensemble.peers[peer].established for peer in joining)
        for peer in joining:
            asked_at = trio.current_time()
            probe = await Raw.dial(ensemble, peer)
            await probe.send(b"ruok")
            assert await probe.receive() == b"imok"
            await probe.aclose()
            client = await Raw.dial(ensemble, peer)
            await client.ask_session()
            assert await client.receive() is None
            await client.aclose()
            assert trio.current_time() - asked_at < 0.1
        assert not any(ensemble.peers[peer].established for peer in joining)
        await ensemble.wait_serving()
        slow_disks(ensemble, 0.0)
        client = await Raw.dial(ensemble, joining[0])
        await client.ask_session()
        await client.session_granted()
        await client.aclose()


# ----------------------------------------------------------------------------------------------------------------------
# Proxies between the peers, such as the sidecars of a service mesh, held elections up for as long as initLimit.
#
# They take a link before they know whether anybody listens behind them, and close it when nobody does. The follower
# took that for a leader that had given up, and looked for another one, while the leader waited for followers.

LATE_S = 0.3  # until a new leader's port is open
SOON_S = 2.0


class ClosedLink:
    """A link that a proxy accepted and then closed, because its backend is not listening."""

    remote = "proxy"

    async def send(self, frame: bytes) -> None:
        await trio.lowlevel.checkpoint()

    async def receive(self) -> bytes:
        await trio.lowlevel.checkpoint()
        raise LinkClosed("proxy: closed by the other end")

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()


class ProxiedTransport(MemoryTransport):
    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:  # type: ignore[override]
        if address.port == QUORUM_PORT:
            await trio.sleep(LATE_S)
        return await super().listen(address, frame_bytes_max=frame_bytes_max)

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:  # type: ignore[override]
        try:
            return await super().connect(address, frame_bytes_max=frame_bytes_max)
        except ConnectFailed:
            return ClosedLink()


class ProxiedNetwork(MemoryNetwork):
    def transport(self, node: str) -> MemoryTransport:
        return ProxiedTransport(self, node)


async def test_proxied_network_does_not_slow_elections(autojump_clock: MockClock) -> None:
    async with open_ensemble(ProxiedNetwork(), peers=3) as ensemble:
        leader = await ensemble.wait_serving(within_s=SOON_S)
        await ensemble.stop(leader)
        await ensemble.wait_serving(within_s=SOON_S)


# ----------------------------------------------------------------------------------------------------------------------
# A follower whose leader falls silent looks for another at once, whatever the clock's last bit says.


async def _cut_off_ten_times() -> None:
    rng = random.Random(5)
    network = MemoryNetwork()
    for a, b in ((1, 2), (1, 3), (2, 3)):
        network.delay(f"peer{a}", f"peer{b}", 0.001, jitter_s=0.01, random=rng)
    async with open_ensemble(network, settings=Settings(tick_time_ms=200)) as ensemble:
        for _ in range(10):
            leader = await ensemble.wait_serving()
            await trio.sleep(rng.uniform(0.0, 1.0))
            others = [peer for peer in ensemble.peers if peer != leader]
            ensemble.partition([leader], others)
            await ensemble.wait_serving(*others)
            ensemble.heal()


@pytest.mark.slow
def test_wait_for_silent_leader_terminates() -> None:
    """A remaining timeout of 1e-16 s must not cause an endless loop in which the clock never advances."""
    seeded.run(5, _cut_off_ten_times)
