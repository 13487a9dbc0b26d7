"""Partitions between peers in real time: frames are held back, and none is lost."""

import pytest
import trio
from trio.testing import MockClock

from trioquorum.errors import LinkClosed
from trioquorum.testing.partitions import CutLink, Cuts
from trioquorum.testing.server_thread import ThreadNetwork, ThreadTransport
from trioquorum.transport import Address

B = Address("memory", "b", 1)


async def cut_link() -> tuple[ThreadNetwork, CutLink, CutLink]:
    """Return a network and both ends of a link from a to b, partitioned while one frame is in flight."""
    network = ThreadNetwork()
    listener = await ThreadTransport(network, "b").listen(B, frame_bytes_max=100)
    dialled = await ThreadTransport(network, "a").connect(B, frame_bytes_max=100)
    accepted = await listener.accept()
    await dialled.send(b"first")
    network.cuts.partition([["a"], ["b"]])
    return network, dialled, accepted


def test_partition_replaces_previous_and_ignores_unlisted_nodes() -> None:
    cuts = Cuts()
    cuts.partition([[1], [4]])
    cuts.partition([[1], [2, 3]])
    nodes = range(1, 5)
    assert [(a, b) for a in nodes for b in nodes if cuts.is_cut((a, b))] == [(1, 2), (1, 3), (2, 1), (3, 1)]


async def test_cut_holds_frames_without_loss(autojump_clock: MockClock) -> None:
    network, dialled, accepted = await cut_link()
    assert dialled.send_nowait(b"second") is None
    with trio.move_on_after(1):
        await accepted.receive()
        pytest.fail("a frame passed")
    with trio.move_on_after(1):
        await ThreadTransport(network, "a").connect(B, frame_bytes_max=100)
        pytest.fail("a call passed")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dialled.send, b"second")
        await trio.sleep(1)
        assert nursery.child_tasks
        network.cuts.partition([])
    assert [await accepted.receive(), await accepted.receive()] == [b"first", b"second"]


async def test_remote_crash_is_noticed_only_after_heal(autojump_clock: MockClock) -> None:
    network, dialled, _ = await cut_link()
    network.node_down("b")
    with trio.move_on_after(1):
        await dialled.receive()
    network.cuts.partition([])
    with pytest.raises(LinkClosed, match="went down"):
        await dialled.receive()


async def test_close_wakes_receive_blocked_by_cut(autojump_clock: MockClock) -> None:
    _, _, accepted = await cut_link()

    async def close_later() -> None:
        await trio.sleep(1)
        await accepted.aclose()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(close_later)
        with pytest.raises(LinkClosed), trio.fail_after(2):
            await accepted.receive()
