"""Who is connected, as a page asks a real server; it is told by the rule for the four-letter word `cons`."""

import os
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio

from tests.admin.scene import config, until
from tests.admin.test_commands import server
from tests.monitor.test_status import Answers, answer, serving
from trioquorum.admin import event_file as module
from trioquorum.admin.event_file import EventFile, read_past
from trioquorum.admin.feed import Problem
from trioquorum.admin.hub import Hub
from trioquorum.admin.page import NOT_NAMED, PATHS_MAX, clients_of
from trioquorum.admin.sampling import MemberProbe
from trioquorum.admin.settings import AdminLimits
from trioquorum.admin.state import PeerState
from trioquorum.client import connect_tcp
from trioquorum.events import Event, MemberSeen, PeerStarted
from trioquorum.server.clients import ClientPorts
from trioquorum.transport import Address


@pytest.fixture
def shared(monkeypatch):
    """What the client ports share."""
    found = []
    serve = ClientPorts.serve

    async def noted(ports, *args, **more):
        found.append(ports._shared)
        await serve(ports, *args, **more)

    monkeypatch.setattr(ClientPorts, "serve", noted)
    return found


async def test_clients_and_what_goes_with_them(tmp_path, shared):
    assert clients_of(None, "").clients == []
    async with server(tmp_path) as (hosts, _), connect_tcp(hosts) as one, connect_tcp(hosts) as other:
        await one.create("/one", ephemeral=True)
        for at in range(PATHS_MAX + 1):
            await other.create(f"/other-{at}", ephemeral=True)
        told = clients_of(shared[-1], "127.0.0.1")
        assert [(each.ephemerals, each.paths) for each in told.clients] == [(1, ["/one"]), (PATHS_MAX + 1, [])]
        assert all(each.address.startswith("127.0.0.1:") for each in told.clients)
        assert told.left_out == 0
        assert clients_of(shared[-1], "10.0.0.1") == Problem(what="clients", reason=NOT_NAMED)


# Members without an admin port, such as ZooKeeper's own servers, on the feed of one that has one.


async def looked(tmp_path: Path, said: Answers, host: str = "127.0.0.1", *, own_too: bool = False) -> list[Event]:
    """What is told of a member whose client port answers so, while a page is open and before.

    With ``own_too`` the peer with the page is listed at the same client address.
    """
    told = config(tmp_path)
    seen: list[Event] = []
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, partial(answer, said), [listener])
        client = Address("tcp", host, listener.socket.getsockname()[1])
        java = msgspec.structs.replace(told.peers[1], admin=None, client=client)
        me = msgspec.structs.replace(told.peers[0], client=client) if own_too else told.peers[0]
        told = msgspec.structs.replace(told, peers=(me, java, told.peers[2]))
        hub = Hub(AdminLimits(), lambda: 0)
        lookout = MemberProbe(hub, PeerState(told, trio.current_time, lambda: 0), seen.append)
        await lookout.probe()
        assert seen == []
        with hub.open_page():
            await lookout.probe()
            await lookout.probe()
        nursery.cancel_scope.cancel()
    return seen


async def test_they_are_asked_at_their_client_ports_while_a_page_is_open(tmp_path: Path) -> None:
    seen = await looked(tmp_path, serving("leader", 0x200000005))
    assert seen == [MemberSeen(member=2, runs="ZooKeeper 3.8.0", role="leader", leader=2, zxid=0x200000005)]


@pytest.mark.parametrize(("host", "asked"), [("0.0.0.0", True), ("127.0.0.1", False)])
async def test_an_address_that_all_members_have(tmp_path: Path, host: str, asked: bool) -> None:
    """``;2181`` in each line is a port of each host; on loopback it is this peer's own."""
    seen = await looked(tmp_path, serving("leader", 0x200000005), host, own_too=True)
    assert bool(seen) == asked


@pytest.mark.parametrize("zxid", ["", "0x", "none", "0x" + "f" * 17])
async def test_an_answer_that_makes_no_sense_ends_nothing(tmp_path: Path, zxid: str) -> None:
    seen = await looked(tmp_path, {"srvr": f"Zxid: {zxid}\nMode: follower\n"})
    assert seen == [MemberSeen(member=2, runs="", role="follower", leader=-1, zxid=-1)]


# What a peer leaves behind of its life, for the next one and for pages.


STARTED = PeerStarted(peer=1, last_zxid=0, accepted_epoch=0, current_epoch=0)
LONG_AGO_S = 1_600_000_000


async def test_a_file_tells_until_when_a_life_lasted(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "ALIVE_S", 0.01)
    file = tmp_path / "elections"

    def touched_long_ago():
        return file.stat().st_mtime == LONG_AGO_S

    async with trio.open_nursery() as nursery:
        first = EventFile(file, 1000, 1, shows_life=True)
        nursery.start_soon(first.run)
        first.add(5, STARTED)
        await until(file.is_file)
        os.utime(file, (LONG_AGO_S, LONG_AGO_S))
        await until(lambda: not touched_long_ago())
        nursery.cancel_scope.cancel()
    os.utime(file, (LONG_AGO_S, LONG_AGO_S))
    told = [(frame.wall_ms, frame.fact["event"]) for frame in read_past(file, 1000)]
    assert told == [(5, "peer_started"), (LONG_AGO_S * 1000, "was_alive")]  # as of a peer that has ended

    async with trio.open_nursery() as nursery:
        second = EventFile(file, 1000, LONG_AGO_S * 1000 + 1, shows_life=True)
        nursery.start_soon(second.run)
        second.add(LONG_AGO_S * 1000 + 9, STARTED)
        await until(lambda: not touched_long_ago())
        assert [(frame.wall_ms, frame.fact["event"]) for frame in await second.before()] == told
        nursery.cancel_scope.cancel()
