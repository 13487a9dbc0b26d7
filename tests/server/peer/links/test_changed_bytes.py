"""A byte that changes on a link between a leader and a follower closes that link, and never reaches a tree."""

from contextlib import suppress

import pytest
import trio

from tests.simulator.kit import events_of
from trioquorum.errors import TrioquorumError
from trioquorum.events import DigestMismatch, FrameDropped, LinkDown
from trioquorum.testing import open_ensemble
from trioquorum.testing.network import QUORUM_PORT
from trioquorum_transports.memory import MemoryNetwork
from trioquorum_transports.memory_pipes import Wire

LEADER, FOLLOWER = 2, 3
CHANGES = {"value": (b"limit=100", b"limit=900"), "path": (b"/conf", b"/cone"), "acl": (b"anyone", b"anyonf")}


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("field", CHANGES)
@pytest.mark.parametrize("message", ["proposal", "diff", "request"])
async def test_changed_byte_closes_the_link_with_a_warning(autojump_clock, monkeypatch, message, field):
    put, changes = Wire.put, [CHANGES[field]]

    def change_once(wire, pipe, frame):
        if changes and (wire.port, wire.nodes[0]) == (QUORUM_PORT, f"peer{FOLLOWER}") and b"limit=100" in frame:
            frame = frame.replace(*changes.pop())
        put(wire, pipe, frame)

    monkeypatch.setattr(Wire, "put", change_once)
    async with open_ensemble(MemoryNetwork(), peers=3, start=False) as ensemble:
        await ensemble.start(1, LEADER)
        await ensemble.wait_serving()
        await ensemble.start(FOLLOWER)
        assert await ensemble.wait_serving() == LEADER
        async with ensemble.client(FOLLOWER if message == "request" else LEADER) as client:
            await client.create("/first")
            if message == "diff":
                await ensemble.stop(FOLLOWER)
            ensemble.trace.clear()
            with suppress(TrioquorumError):
                await client.create("/conf", b"limit=100")
        await ensemble.start()
        await trio.sleep(5)
        assert await ensemble.wait_serving() == LEADER

        [warning] = events_of(ensemble, FrameDropped)
        assert (warning.peer, warning.event.peer) == (
            (LEADER, FOLLOWER) if message == "request" else (FOLLOWER, LEADER)
        )
        assert "checksum" in warning.event.reason
        assert [it.peer for it in events_of(ensemble, LinkDown) if it.event.kind == "quorum"] == [FOLLOWER]
        assert not events_of(ensemble, DigestMismatch)
        for peer in ensemble.peers:
            async with ensemble.client(peer) as client:
                assert not await client.exists("/cone")
                if message != "request" or await client.exists("/conf"):
                    assert (await client.get("/conf"))[0] == b"limit=100"
