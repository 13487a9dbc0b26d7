"""Whatever a third-party transport raises, in any method, role and moment, ends only one link and is logged."""

import itertools
from collections import Counter
from functools import cache
from random import Random

import msgspec
import pytest
import trio

from tests.kit.samples import sample
from tests.transports.plug_ins import install
from trioquorum.config import PeerSpec, ServerConfig, Settings
from trioquorum.config.peer_ports import judge_peer_port
from trioquorum.config.security import PeerSaslSettings, PeerTlsSettings
from trioquorum.errors import ConfigError, LinkClosed, LocalProtocolError, PeerProtocolError
from trioquorum.events import StateChanged
from trioquorum.invariants import InvariantViolation
from trioquorum.server.peer.links.containment import ContainedTransport, contain
from trioquorum.simulator.java_peers import Stream
from trioquorum.testing import open_ensemble, seeded
from trioquorum.testing.network import CLIENT_PORT, ELECTION_PORT, OBSERVER_MASTER_PORT, QUORUM_PORT
from trioquorum.transport import Address, Transports, deliver
from trioquorum_transports.memory import MemoryNetwork
from trioquorum_transports.tcp import TcpTransport

ERRORS = {
    "RuntimeError": lambda: RuntimeError("planted"),
    "OSError": lambda: ConnectionResetError("planted"),
    "LinkClosed": lambda: LinkClosed("planted"),
    "PeerProtocolError": lambda: PeerProtocolError("planted"),
    "LocalProtocolError": lambda: LocalProtocolError("planted"),
    "ExceptionGroup": lambda: ExceptionGroup("tasks", [trio.BrokenResourceError("planted")]),
    "SystemExit": lambda: SystemExit("planted"),
}
INTERFACES = {
    "required": (),
    "nowait": ("send_nowait", "send_rest", "deliver"),
    "bytes": ("send_batch", "peek", "read", "write"),
}
PORTS = {QUORUM_PORT: "quorum", ELECTION_PORT: "election", OBSERVER_MASTER_PORT: "master", CLIENT_PORT: "client"}
PORTS[0] = "probe"
SASL = PeerSaslSettings(user="peer", password="secret", users={"peer": "secret"})


class Fault:
    """Counts the calls of each site, and raises ``error`` from call number ``moment`` of ``site``, ``times`` times."""

    def __init__(self, site=None, moment=0, error="RuntimeError", times=1):
        self.calls = Counter()
        self.raised = 0
        self._site, self._moment, self._error, self._times = site, moment, error, times

    def check(self, *site):
        self.calls[site] += 1
        if site == self._site and self.calls[site] > self._moment and self.raised < self._times:
            self.raised += 1
            error = ERRORS[self._error]()
            raise error


class PlugInLink:
    def __init__(self, inner, optional, check):
        self._inner, self._check = inner, check
        for name in ("send", "receive", *optional):
            setattr(self, name, self._guard(name, getattr(self, f"_{name}", None) or getattr(inner, name)))

    def _guard(self, name, method):
        def call(*arguments):
            self._check(name)
            return method(*arguments)

        return call

    @property
    def remote(self):
        self._check("remote")
        return self._inner.remote

    async def _send_batch(self, frames):
        for frame in frames:
            await self._inner.send(frame)

    async def _deliver(self, take, flush):
        def check_and_take(frame):
            self._check("deliver")
            return take(frame)

        await deliver(self._inner, check_and_take, flush)

    async def aclose(self):
        try:
            await self._inner.aclose()
        finally:
            self._check("aclose")


class PlugInListener:
    def __init__(self, inner, wrap, check):
        self._inner, self._wrap, self._check = inner, wrap, check

    @property
    def address(self):
        self._check("address")
        return self._inner.address

    async def accept(self):
        self._check("accept")
        return self._wrap(await self._inner.accept())

    async def aclose(self):
        try:
            await self._inner.aclose()
        finally:
            self._check("listener.aclose")


class PlugIn:
    """A third-party transport over the memory network, whose calls ``fault`` can fail."""

    def __init__(self, inner, interface, fault):
        self._inner, self._interface, self._fault = inner, interface, fault
        self._loopback = MemoryNetwork().transport("127.0.0.1")  # for the probe of [peer_sasl]

    def _network(self, address):
        return self._inner if address.port else self._loopback

    def _wrap(self, link, port, end, frame_bytes_max):
        optional = () if port == CLIENT_PORT else INTERFACES[self._interface]
        if "peek" in optional:
            link = Stream(link, frame_bytes_max, Random(0), java=False, dialled=False, greets=False, dialect=None)
        return PlugInLink(link, optional, lambda method: self._fault.check(PORTS[port], end, method))

    async def listen(self, address, *, frame_bytes_max):
        def check(method):
            self._fault.check(PORTS[address.port], "listening", method)

        check("listen")
        listener = await self._network(address).listen(address, frame_bytes_max=frame_bytes_max + 4)
        return PlugInListener(listener, lambda it: self._wrap(it, address.port, "accepted", frame_bytes_max), check)

    async def connect(self, address, *, frame_bytes_max):
        self._fault.check(PORTS[address.port], "dialled", "connect")
        link = await self._network(address).connect(address, frame_bytes_max=frame_bytes_max + 4)
        return self._wrap(link, address.port, "dialled", frame_bytes_max)


def use_plug_in(ensemble, interface, fault):
    for peer in ensemble.peers.values():
        peer.reaches = lambda network: Transports(memory=PlugIn(network, interface, fault))
        if interface == "bytes":
            peer.config = msgspec.structs.replace(peer.config, peer_sasl=SASL)
            ensemble.translate_frame = lambda *_: ()  # The checker reads frames, not byte streams.
            ensemble.safety.check = lambda *_: None


async def write_on_every_peer(ensemble, value):
    await ensemble.wait_serving(within_s=300)
    for peer in ensemble.running():
        async with ensemble.client(peer, session_timeout_ms=40_000, renew=None) as client:
            await client.retry(client.ensure, "/a")
            await client.retry(client.set, "/a", value)


async def live_through_every_role(interface, fault):
    """Elect, synchronize by SNAP, broadcast, fail over and stop. The ensemble raises the error of a peer that fails."""
    settings = Settings(force_snapshot_sync=True)
    async with open_ensemble(
        MemoryNetwork(), observers=1, observer_masters=(1, 2, 3), settings=settings, start=False
    ) as ensemble:
        use_plug_in(ensemble, interface, fault)
        await ensemble.start()
        await write_on_every_peer(ensemble, b"1")
        await ensemble.stop(await ensemble.wait_serving(within_s=300))
        await write_on_every_peer(ensemble, b"2")
        await ensemble.start()
        await trio.sleep(5)
        await ensemble.wait_serving(within_s=300)
        assert {peer.database.tree.nodes["/a"].data for peer in ensemble.peers.values()} == {b"2"}
        await ensemble.stop()


@cache
def count_calls(interface):
    fault = Fault()
    seeded.run(1, live_through_every_role, interface, fault)
    return fault.calls


def is_specified(method, error):
    """Return whether the contract of ``method`` allows ``error``, which is then not logged."""
    if error == "PeerProtocolError":
        return method in ("receive", "deliver", "peek", "read")
    return error == "LinkClosed" and method not in ("listen", "address", "accept", "aclose", "listener.aclose")


LINK_METHODS = {
    "required": ("remote", "send", "receive", "aclose", "connect", "listen", "address", "accept", "listener.aclose"),
    "nowait": INTERFACES["nowait"],
    "bytes": INTERFACES["bytes"],
}
CASES = {
    f"{method}-{error}": (interface, method, error)
    for interface, methods in LINK_METHODS.items()
    for method, error in itertools.product(methods, ERRORS)
    if (method, error) not in (("listen", "OSError"), ("address", "OSError"))  # The port cannot be bound.
}


CI_CASES = ["send_nowait-LinkClosed", "accept-LinkClosed", "listen-SystemExit", "aclose-OSError", "read-RuntimeError"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("case", sample(CASES, long=CI_CASES))
def test_no_failure_stops_a_peer(case, caplog):
    """Fail the first, the second, a middle and the last call of the method, on each end of each kind of port."""
    interface, method, error = CASES[case]
    sites = {site: count for site, count in count_calls(interface).items() if site[2] == method and site[0] != "probe"}
    assert sites
    for site, count in sites.items():
        for moment in sorted({0, min(1, count - 1), count // 2, count - 1}):
            caplog.clear()
            fault = Fault(site, moment, error)
            seeded.run(1, live_through_every_role, interface, fault)
            assert fault.raised, (site, moment)
            logged = [it.getMessage() for it in caplog.records if it.name == "trioquorum.transport"]
            assert all("the transport memory:// failed in" in line and "planted" in line for line in logged)
            if is_specified(method, error):
                assert not logged, (site, moment)
            elif error != "LinkClosed":  # A listener raises it rightly once it is closed.
                assert len(logged) == 1, (site, moment)


@pytest.mark.slow
@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize("method", ["send_nowait", "deliver"])
async def test_leader_keeps_its_term_when_one_link_fails(autojump_clock, method, error):
    fault = Fault(("quorum", "accepted", method), error=error, times=0)
    async with open_ensemble(MemoryNetwork(), start=False) as ensemble:
        use_plug_in(ensemble, "nowait", fault)
        await ensemble.start()
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            await client.create("/a")
            ensemble.trace.clear()
            fault._times = 1
            await client.set("/a", b"1")
            await trio.sleep(30)
        assert await ensemble.wait_serving() == leader
        changed = {it.peer for it in ensemble.trace if isinstance(it.event, StateChanged)}
        assert len(changed) == 1
        assert leader not in changed


async def test_dead_listener_is_bound_again(autojump_clock):
    network, address = MemoryNetwork(), Address("memory", "here", QUORUM_PORT)
    listener = await contain(PlugIn(network.transport("here"), "required", Fault())).listen(address, frame_bytes_max=9)
    network.node_down("here")

    async def connect_later():
        await trio.sleep(1)
        await (await network.transport("there").connect(address, frame_bytes_max=9)).send(b"hello")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(connect_later)
        assert await (await listener.accept()).receive() == b"hello"
    await listener.aclose()
    assert network.left()[1] == []


async def test_lasting_failure_is_logged_once_a_minute(autojump_clock, caplog):
    fault = Fault(("quorum", "listening", "accept"), times=10**6)
    transport = contain(PlugIn(MemoryNetwork().transport("here"), "required", fault))
    listener = await transport.listen(Address("memory", "here", QUORUM_PORT), frame_bytes_max=9)
    with trio.move_on_after(90):
        await listener.accept()
    assert len(caplog.records) == 2
    assert "test_containment.py:" in caplog.records[0].getMessage()


class OneLink:
    """A transport whose only link has the given methods."""

    remote = "odd://there:1"
    send = receive = aclose = NotImplemented

    def __init__(self, **methods):
        vars(self).update(methods)

    async def connect(self, address, *, frame_bytes_max):
        return self


async def link_with(**methods):
    return await contain(OneLink(**methods)).connect(Address("odd", "there", 1), frame_bytes_max=9)


CALLS = dict.fromkeys(("send", "send_batch", "write"), (b"",)) | dict.fromkeys(("receive", "send_rest"), ())
CALLS |= {"peek": (1,), "read": (1,), "deliver": (bool, bool)}


@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize("method", CALLS)
async def test_link_raises_only_specified_errors(method, error, caplog):
    async def fail(*_):
        planted = ERRORS[error]()
        raise planted

    link = await link_with(send_nowait=fail, **dict.fromkeys(CALLS, fail))
    specified = is_specified(method, error)
    with pytest.raises(type(ERRORS[error]()) if specified else LinkClosed, match="planted"):
        await getattr(link, method)(*CALLS[method])
    assert (f"the transport odd:// failed in {method} with" in caplog.text) == (not specified)


@pytest.mark.parametrize("reaction", ["propagates", "swallows", "replaces"])
async def test_error_of_the_peer_inside_deliver_is_not_contained(reaction, caplog):
    async def careless_deliver(take, flush):
        while True:
            await trio.lowlevel.checkpoint()
            try:
                take(b"frame")
            except ZeroDivisionError as error:
                if reaction != "swallows":
                    raise error if reaction == "propagates" else LinkClosed("replaced") from None

    link = await link_with(deliver=careless_deliver)
    with pytest.raises(ZeroDivisionError):
        await link.deliver(lambda _: 1 / 0, lambda: None)
    assert not caplog.records


async def test_invariant_violation_is_not_contained():
    async def receive():
        raise InvariantViolation("planted")

    with pytest.raises(InvariantViolation):
        await (await link_with(receive=receive)).receive()


async def test_error_beside_a_cancellation_leaves_only_the_cancellation(autojump_clock, caplog):
    async def fail_in_cleanup():
        try:
            await trio.sleep_forever()
        finally:
            raise RuntimeError("planted")

    async def receive():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail_in_cleanup)
            await trio.sleep_forever()

    link = await link_with(receive=receive)
    with trio.move_on_after(1) as scope:
        await link.receive()
    assert scope.cancelled_caught
    assert "odd://" in caplog.text


async def test_frame_that_is_not_binary_breaks_the_link():
    frames = [bytearray(b"mutable"), None, b"late"]

    async def receive():
        return frames.pop(0)

    link = await link_with(receive=receive)
    assert type(await link.receive()) is bytes
    for _ in range(2):
        with pytest.raises(LinkClosed, match="TypeError"):
            await link.receive()


@pytest.mark.realtime
async def test_own_transport_and_links_cost_no_wrapper():
    tcp = TcpTransport()
    assert contain(tcp) is tcp
    tunnel = ContainedTransport(tcp)
    listener = await tunnel.listen(Address("tcp", "127.0.0.1"), frame_bytes_max=9)
    link = await tunnel.connect(listener.address, frame_bytes_max=9)
    assert (type(listener).__name__, type(link).__name__) == ("TcpListener", "TcpLink")
    await link.aclose()
    await listener.aclose()


def test_plug_in_that_cannot_be_imported_is_a_configuration_error(tmp_path, monkeypatch):
    install(tmp_path, "broken", "no_such_module:Transport")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match="cannot load the transport for broken://: ModuleNotFoundError"):
        Transports()["broken"]


def test_peer_tls_is_refused_even_if_sasl_authenticates(tmp_path):
    peer = PeerSpec(id=1, quorum=Address("unix", "127.0.0.1", 1), election=Address("unix", "127.0.0.1", 2))
    config = ServerConfig(
        my_id=1, peers=(peer,), client_addresses=(), data_dir=tmp_path, data_log_dir=tmp_path, peer_sasl=SASL
    )
    assert not judge_peer_port(config, peer.quorum, carries_sasl=True, shares_ca=False).refusal
    config = msgspec.structs.replace(config, peer_tls=PeerTlsSettings(key_file=tmp_path, trust_file=tmp_path))
    refusal = judge_peer_port(config, peer.quorum, carries_sasl=True, shares_ca=False).refusal
    assert "[peer_tls] cannot encrypt the links of unix://127.0.0.1:1" in refusal
