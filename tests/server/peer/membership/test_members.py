"""A peer's view of the membership stays consistent on disk, in memory and in all its listeners."""

import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from tests.protocol.reconfig.kit import SETTINGS
from trioquorum.config import PeerSpec, ServerConfig
from trioquorum.config.settings import Settings
from trioquorum.events import Event, Events, MembershipChanged, MembershipProposed, OwnNameIsLoopback, PortBlocked
from trioquorum.limits import Limits
from trioquorum.server.client_port.client_ports import bind_client_ports
from trioquorum.server.peer.membership.addresses import warn_if_loopback
from trioquorum.server.peer.membership.members import Members
from trioquorum.server.storage.epochs import Membership
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.provenance import Origin
from trioquorum.testing import open_ensemble
from trioquorum.transport import Address, Transports
from trioquorum.zab.quorum import Member, QuorumConfig
from trioquorum_transports.memory import MemoryNetwork


class Audience:
    """A fake for the election links, the election and the client ports that records how they are configured."""

    def __init__(self) -> None:
        self.votes_by: list[int] = []
        self.former: object = None
        self.mesh = self

    def set_configs(
        self, committed: QuorumConfig, last_seen: QuorumConfig, former: object, *, restored: object
    ) -> None:
        self.votes_by = [committed.version, last_seen.version]
        self.former = former

    def set_members(self, addresses: dict[int, Address]) -> None:
        self.dials = addresses

    def set_my_address(self, address: Address) -> None:
        self.listens_at = address

    def set_addresses(self, addresses: tuple[Address, ...]) -> None:
        self.serves_at = addresses


@pytest.mark.parametrize("cancelled_s", [0.5, 1.5])
@pytest.mark.parametrize("step", ["propose", "adopt", "activate"])
async def test_membership_change_notifies_listeners_despite_cancellation(
    step: str, cancelled_s: float, autojump_clock: MockClock
) -> None:
    """Otherwise elections would continue with an outdated configuration."""
    async with open_ensemble(MemoryNetwork(), peers=3, settings=SETTINGS, start=False) as ensemble:
        config = ensemble.peers[1].config
    written = config.quorum_config()
    seen: list[Event] = []
    members = Members(config, await Membership.load(MemoryDisk(flush_latency_s=1.0), written), Events(seen.append))
    audience: Any = Audience()
    members.attach(audience, audience)
    new = QuorumConfig([written.members[1], written.members[2]], 0x100000001)
    if step == "activate":
        await members.propose(new)
        seen.clear()
    with trio.move_on_after(cancelled_s):
        if step == "activate":
            await members.activate(new, 1, None)
        else:
            await getattr(members, step)(new)
    assert members.last_seen.version == new.version
    assert audience.votes_by == [new.version if step == "activate" else 0, new.version]
    assert [type(event) for event in seen] == [MembershipChanged if step == "activate" else MembershipProposed]


async def test_reconfiguration_moves_the_election_links(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3, settings=SETTINGS, start=False) as ensemble:
        config = ensemble.peers[1].config
    written = config.quorum_config()
    members = Members(config, await Membership.load(MemoryDisk(), written), Events())
    audience: Any = Audience()
    members.attach(audience, audience)
    moved = [msgspec.structs.replace(it, election=f"memory://peer{sid}:9999") for sid, it in written.members.items()]
    new = QuorumConfig(moved, 0x100000001)
    await members.propose(new)
    await members.activate(new, 1, None)
    assert audience.listens_at == Address("memory", "peer1", 9999)
    assert audience.dials == {sid: Address("memory", f"peer{sid}", 9999) for sid in (2, 3)}
    assert audience.serves_at == members.addresses.my_client_addresses()


async def test_former_server_list_counts_until_a_leader_is_established(autojump_clock: MockClock) -> None:
    """After an operator has edited the list, a restart in the middle of the first term must find both lists."""
    async with open_ensemble(MemoryNetwork(), peers=3, start=False) as ensemble:
        config = ensemble.peers[1].config
    disk, new = MemoryDisk(), config.quorum_config()
    old = QuorumConfig([new.members[1], new.members[2]])

    async def stored_voters():
        return [sorted(each.voters) for each in (await Origin.load(disk, 1, 0)).lists]

    members = Members(config, await Membership.load(disk, new), Events())
    members.origin = await Origin.load(disk, 1, 0)
    await members.origin.serve(1, 0, old)
    audience: Any = Audience()
    members.attach(audience, audience)
    await members.record_joining(None)
    assert await stored_voters() == [[1, 2], [1, 2, 3]]
    assert [each.voters for each in members.former] == [old.voters]
    await members.record_established(2, 0, None)
    assert await stored_voters() == [[1, 2, 3]]
    assert audience.former == ()


@pytest.mark.parametrize(
    ("client", "secure", "found"),
    [
        (None, None, ["tcp://own:1", "tls://own:2"]),
        ("tcp://listed:3", "tls://listed:4", ["tcp://own:1", "tls://own:2"]),
        ("tcp://moved:3", "tls://listed:4", ["tcp://moved:3", "tls://own:2"]),
        (None, "tls://moved:4", ["tcp://own:1", "tls://moved:4"]),
        ("tcp://moved:3", "tls://moved:4", ["tcp://moved:3", "tls://moved:4"]),
    ],
)
async def test_client_addresses_follow_membership(client: str | None, secure: str | None, found: list[str]) -> None:
    """The ensemble's configuration overrides the peer's own file, separately for each kind of port."""
    spec = PeerSpec(
        id=1,
        quorum=Address("memory", "q"),
        election=Address("memory", "e"),
        client=Address("tcp", "listed", 3),
        secure_client=Address("tls", "listed", 4),
    )
    own = (Address("tcp", "own", 1), Address("tls", "own", 2))
    folder = Path("unused")
    config = ServerConfig(my_id=1, peers=(spec,), client_addresses=own, data_dir=folder, data_log_dir=folder)
    decided = QuorumConfig([Member(1, "memory://q", "memory://e", client, secure_client=secure)], 1)
    members = Members(config, await Membership.load(MemoryDisk(), decided), Events())
    assert list(map(str, members.addresses.my_client_addresses())) == found


@pytest.mark.parametrize(("listed", "found"), [("0.0.0.0", "written"), ("moved", "moved")])
async def test_wildcard_member_address_resolves_to_configured_host(listed: str, found: str) -> None:
    """Container configurations list the local server with a wildcard address, and the other peers receive that."""
    specs = [PeerSpec(id=i, quorum=Address("tcp", "written", i), election=Address("tcp", "written", i)) for i in (1, 2)]
    folder = Path("unused")
    config = ServerConfig(my_id=1, peers=tuple(specs), client_addresses=(), data_dir=folder, data_log_dir=folder)
    decided = QuorumConfig([Member(i, f"tcp://{listed}:7", f"tcp://{listed}:8") for i in (1, 2)], 1)
    members = Members(config, await Membership.load(MemoryDisk(), decided), Events())
    assert members.addresses.election_addresses() == {2: Address("tcp", found, 8)}
    assert members.addresses.quorum_address(2) == Address("tcp", found, 7)


async def test_temporary_membership_files_are_removed_on_load() -> None:
    disk = MemoryDisk()
    for name in ("membership.tmp", "membership.next.tmp"):
        await disk.write_atomic(name, b"version=")
    await Membership.load(disk, QuorumConfig([Member(1, "tcp://name:1", "tcp://name:2")], 0))
    assert await disk.list() == []


async def test_corrected_config_does_not_replace_proposed_config() -> None:
    written, corrected, proposed = (
        QuorumConfig([Member(1, f"tcp://{host}:1", f"tcp://{host}:2")], version)
        for host, version in (("0.0.0.0", 0), ("name", 0), ("moved", 1))
    )
    stored = await Membership.load(MemoryDisk(), written)
    stored.correct(corrected)
    assert stored.committed is stored.last_seen is corrected
    await stored.propose(proposed)
    stored.correct(written)
    assert (stored.committed, stored.last_seen) == (written, proposed)


@pytest.mark.realtime
async def test_tls_address_without_key_is_not_opened() -> None:
    """A peer without a key reports the problem, also when a later reconfig gives it a TLS address."""
    seen: list[Event] = []
    shared: Any = SimpleNamespace(events=Events(seen.append), limits=Limits())
    addresses = (Address("tcp", "127.0.0.1"), Address("tls", "127.0.0.1"))
    async with bind_client_ports(addresses, Transports(), shared, Settings()) as ports:
        ports.set_addresses(addresses)
        assert [address.scheme for address in ports.addresses] == ["tcp"]
    assert [event.reason for event in seen if isinstance(event, PortBlocked)] == ["no TLS key is configured"] * 2


# A peer whose own name leads to its own machine alone is told so, unless all are on it.


class Hosts(trio.abc.HostnameResolver):
    """A fake resolver with a fixed table, like ``/etc/hosts``."""

    def __init__(self, **hosts: str) -> None:
        self._hosts = hosts
        trio.socket.set_custom_hostname_resolver(self)  # type: ignore[arg-type]  # until the end of the run

    async def getaddrinfo(self, host: object, port: object, *_: int) -> list[tuple[object, ...]]:
        await trio.lowlevel.checkpoint()
        name = host.decode() if isinstance(host, bytes) else str(host)
        if name not in self._hosts:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self._hosts[name], port))]

    async def getnameinfo(self, sockaddr: tuple[object, ...], flags: int) -> tuple[str, str]:
        raise NotImplementedError


def config_of(folder: Path, *names: str, everywhere: bool = False) -> ServerConfig:
    """Return the configuration of the first of the given servers."""
    specs = tuple(
        PeerSpec(id=number, quorum=Address("tcp", name, 2888), election=Address("tcp", name, 3888))
        for number, name in enumerate(names, 1)
    )
    return ServerConfig(
        my_id=1,
        peers=specs,
        client_addresses=(),
        data_dir=folder,
        data_log_dir=folder,
        quorum_listen_on_all_ips=everywhere,
    )


@pytest.mark.parametrize(
    ("hosts", "everywhere", "reported"),
    [
        ({"zk1": "127.0.1.1", "zk2": "10.0.0.2"}, False, True),
        ({"zk1": "127.0.1.1", "zk3": "10.0.0.3"}, False, True),  # the name of another one cannot be looked up
        ({"zk1": "127.0.1.1", "zk2": "10.0.0.2"}, True, False),
        ({"zk1": "127.0.1.1", "zk2": "127.0.1.1", "zk3": "127.0.0.1"}, False, False),  # all on one machine
        ({"zk1": "10.0.0.1", "zk2": "10.0.0.2"}, False, False),
        ({"zk2": "10.0.0.2"}, False, False),
    ],
)
async def test_own_name_resolving_to_loopback_warns(
    hosts: dict[str, str], everywhere: bool, reported: bool, tmp_path: Path
) -> None:
    Hosts(**hosts)
    seen: list[object] = []
    await warn_if_loopback(config_of(tmp_path, "zk1", "zk2", "zk3", everywhere=everywhere), Events(seen.append))
    assert [type(event) for event in seen] == [OwnNameIsLoopback] * reported
    assert not reported or seen[0].address == "127.0.1.1"  # type: ignore[attr-defined]
