"""Learner ports that another process has bound, or that have reached their connection limit."""

import msgspec
import pytest
import trio
from trio.testing import MockClock

from trioquorum.limits import Limits
from trioquorum.testing import open_ensemble
from trioquorum.testing.peer import Life
from trioquorum_transports.memory import MemoryNetwork


async def test_quorum_port_in_use_is_retried(autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=1, start=False) as ensemble:
        quorum, *_ = ensemble.addresses(1)
        holder = await network.transport("peer1").listen(quorum, frame_bytes_max=100)
        await ensemble.start(1)
        await trio.sleep(5)
        assert ensemble.leader() is None
        await holder.aclose()
        await ensemble.wait_serving()


async def test_quorum_port_permanently_in_use_is_fatal(autojump_clock: MockClock) -> None:
    errors: list[Exception] = []

    def failed(life: Life, error: Exception) -> bool:
        errors.append(error)
        life.peer.end()
        return True

    network = MemoryNetwork()
    async with open_ensemble(network, peers=1, start=False, failed=failed) as ensemble:
        quorum, *_ = ensemble.addresses(1)
        holder = await network.transport("peer1").listen(quorum, frame_bytes_max=100)
        await ensemble.start(1)
        await ensemble.wait_down(1)
        await holder.aclose()
    [error] = errors
    while isinstance(error, ExceptionGroup):
        [error] = error.exceptions
    assert isinstance(error, OSError)
    assert error.filename == str(quorum)


@pytest.mark.slow
async def test_learner_connections_are_limited(autojump_clock: MockClock) -> None:
    """A learner's slot is not freed when it identifies itself, but only when its link closes."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()  # All have data: with one that has none the leader would wait for the third.
        await ensemble.stop()
        for peer in ensemble.peers.values():
            peer.config = msgspec.structs.replace(peer.config, limits=Limits(handshake_links_max=1))
        await ensemble.start()
        await trio.sleep(60)
        serving = [peer.id for peer in ensemble.peers.values() if peer.established is not None]
        leader = ensemble.leader()
        assert leader in serving
        assert len(serving) == 2
        await ensemble.crash(*(peer for peer in serving if peer != leader))
        await ensemble.wait_serving()
