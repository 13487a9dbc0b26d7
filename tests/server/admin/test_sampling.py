"""Members without an admin port, such as ZooKeeper servers, appear in the feed of a peer that has one."""

from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio

from tests.server.admin.scene import config
from tests.server.storage.kit import E1, append, load, stream, tree_of
from tests.tools.monitor.fake_servers import Answers, answer, serving
from trioquorum.events import Event, MemberSeen
from trioquorum.server.admin.event_broadcaster import Hub
from trioquorum.server.admin.sampling import MemberProbe, Sampler
from trioquorum.server.admin.settings import AdminLimits
from trioquorum.server.admin.state import ObservedPeer
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.transport import Address

pytestmark = pytest.mark.realtime


async def looked(tmp_path: Path, said: Answers, host: str = "127.0.0.1", *, own_too: bool = False) -> list[Event]:
    """Return the events about a member whose client port replies with ``said``, before and while a page is open.

    With ``own_too``, the peer that serves the page is listed with the same client address.
    """
    peer_config = config(tmp_path)
    seen: list[Event] = []
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, partial(answer, said), [listener])
        client = Address("tcp", host, listener.socket.getsockname()[1])
        java = msgspec.structs.replace(peer_config.peers[1], admin=None, client=client)
        me = msgspec.structs.replace(peer_config.peers[0], client=client) if own_too else peer_config.peers[0]
        peer_config = msgspec.structs.replace(peer_config, peers=(me, java, peer_config.peers[2]))
        hub = Hub(AdminLimits(), lambda: 0)
        lookout = MemberProbe(hub, ObservedPeer(peer_config, trio.current_time, lambda: 0), seen.append)
        await lookout.probe()
        assert seen == []
        with hub.open_page():
            await lookout.probe()
            await lookout.probe()
        nursery.cancel_scope.cancel()
    return seen


async def test_members_without_admin_port_are_polled_via_client_port(tmp_path: Path) -> None:
    seen = await looked(tmp_path, serving("leader", 0x200000005))
    assert seen == [MemberSeen(member=2, runs="ZooKeeper 3.8.0", role="leader", leader=2, zxid=0x200000005)]


@pytest.mark.parametrize(("host", "asked"), [("0.0.0.0", True), ("127.0.0.1", False)])
async def test_shared_client_address_is_not_polled_on_loopback(tmp_path: Path, host: str, asked: bool) -> None:
    """``;2181`` in a server line means that port on each host; on loopback it is this peer's own port."""
    seen = await looked(tmp_path, serving("leader", 0x200000005), host, own_too=True)
    assert bool(seen) == asked


@pytest.mark.parametrize("zxid", ["", "0x", "none", "0x" + "f" * 17])
async def test_malformed_srvr_response_is_tolerated(tmp_path: Path, zxid: str) -> None:
    seen = await looked(tmp_path, {"srvr": f"Zxid: {zxid}\nMode: follower\n"})
    assert seen == [MemberSeen(member=2, runs="", role="follower", leader=-1, zxid=-1)]


async def test_loaded_transactions_are_not_counted_as_commits(tmp_path: Path, autojump_clock, monkeypatch) -> None:
    hub, samples = Hub(AdminLimits(), lambda: 0), []
    monkeypatch.setattr(Hub, "add_sample", lambda _, sample: samples.append(sample))
    state = ObservedPeer(config(tmp_path), trio.current_time, lambda: 0)
    database = await load(MemoryDisk())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Sampler(hub, state, lambda _: lambda: None).run)
        await trio.sleep(10)
        state.database, database.tree.last_zxid = database, 700
        await trio.sleep(10)
        database.tree.last_zxid = 703
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    assert sum(sample.txns for sample in samples) == 3


@pytest.mark.parametrize("spans_a_sample", [False, True])
async def test_synchronized_transactions_are_not_counted_as_commits(tmp_path: Path, spans_a_sample) -> None:
    state = ObservedPeer(config(tmp_path), trio.current_time, lambda: 0)
    state.database, state.role = await load(MemoryDisk()), "following"
    sampler = Sampler(Hub(AdminLimits(), lambda: 0), state, lambda _: lambda: None)
    samples = [sampler._sample(1, 0)]
    for zxid, state.serving in [(400, False)] * spans_a_sample + [(700, True), (703, True)]:
        state.database.tree.last_zxid = zxid
        samples.append(sampler._sample(1, 0))
    assert sum(sample.txns for sample in samples) == 3


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("unflushed", [0, 2])
async def test_snapshot_is_not_counted_as_waiting_for_the_disk(tmp_path: Path, restarts, unflushed) -> None:
    state, disk = ObservedPeer(config(tmp_path), trio.current_time, lambda: 0), MemoryDisk()
    state.database = await load(disk)
    await state.database.replace(stream(tree_of(E1 + 500)), E1 + 500)
    if restarts:
        state.database = await load(disk)
    for number in range(unflushed):
        append(state.database, E1 + 501 + number)
    sampler = Sampler(Hub(AdminLimits(), lambda: 0), state, lambda _: lambda: None)
    assert sampler._sample(1, 0).unflushed_txns == unflushed


OTHER_MACHINE = "0x7f000001"  # It resolves to the loopback address, but its text does not show that.


@pytest.mark.parametrize(
    ("scheme", "hosts", "replies", "expected"),
    [
        ("tcp", [OTHER_MACHINE], [True, False], ["follower", ""]),
        ("tcp", [OTHER_MACHINE], [False, False], []),  # The member may use another port, so it stays unknown.
        ("ws", [OTHER_MACHINE], [True], []),  # The host may be a proxy.
        ("tcp", [OTHER_MACHINE] * 2, [True, True], []),  # At most one of the two members has that port.
        *(("tcp", [host], [True], []) for host in ("127.0.0.1", "localhost", "0.0.0.0")),
    ],
)
async def test_member_without_client_address_is_probed_at_this_peers_port(tmp_path, scheme, hosts, replies, expected):
    seen, remaining = [], iter(replies)
    hub = Hub(AdminLimits(), lambda: 0)

    async def reply(stream):
        await (answer(serving("follower", 1), stream) if next(remaining) else stream.aclose())

    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, reply, [listener])
        own = config(tmp_path)
        others = [
            msgspec.structs.replace(own.peers[1], id=sid, admin=None, client=None, quorum=Address(scheme, host, sid))
            for sid, host in enumerate(hosts, 2)
        ]
        clients = (Address("tcp", "0.0.0.0", listener.socket.getsockname()[1]),)
        own = msgspec.structs.replace(own, peers=(own.peers[0], *others), client_addresses=clients)
        probe = MemberProbe(hub, ObservedPeer(own, trio.current_time, lambda: 0), seen.append)
        with hub.open_page():
            for _ in range(len(replies) // len(hosts)):
                await probe.probe()
        nursery.cancel_scope.cancel()
    assert [each.role for each in seen] == expected
