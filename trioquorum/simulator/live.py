"""A live simulation: an in-memory ensemble in real time, with the web page, its controls and a writing client.

The peers, network and disks are those of ``trioquorum.testing``: a killed peer loses unflushed data, a paused peer
takes no step, and all safety rules are checked. Clients can also connect over TCP. The checker's memory grows with
every transaction, so a live simulation is meant to run for hours, not days.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import combinations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final

import msgspec
import trio

from trioquorum.client import Client
from trioquorum.config import PeerSpec, ServerConfig, Settings
from trioquorum.errors import Code, ConnectFailed, RequestFailed, leaves
from trioquorum.events import Event, Events
from trioquorum.invariants import InvariantViolation
from trioquorum.server.admin import server as admin_server, task_tree
from trioquorum.server.admin.controls import ControlledPeers, Controls, partitioned_from
from trioquorum.server.admin.feed import MemberInfo, Recorder
from trioquorum.server.admin.settings import AdminSettings, build_admin_settings, parse_origin
from trioquorum.server.peer.run import Surroundings
from trioquorum.server.process.lifecycle import explain
from trioquorum.simulator.nemesis import FaultInjected
from trioquorum.simulator.plan import Plan
from trioquorum.simulator.simulation import LineSink, Report, Trace, simulate
from trioquorum.system.clocks import wall_clock_ms
from trioquorum.testing.ensemble import MemoryEnsemble, open_ensemble
from trioquorum.testing.network import CLIENT_PORT, ELECTION_PORT, QUORUM_PORT, SimulatedNetwork, new_network, node_name
from trioquorum.testing.peer import Life, MemoryPeer
from trioquorum.testing.seeded import schedule
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum.transport import LOOPBACK, Address

DELAY_S: Final = 0.002
"""Base latency between two peers; jitter adds up to the same again."""

FLUSH_S: Final = 0.002
POWER_CUTS: Final = DiskFaults(torn_rate=0.5, garbage_rate=0.5, done_rate=0.5, unfinished_rate=0.5, zeros_rate=0.5)
SESSION_TIMEOUT_MS: Final = 4000
WRITTEN: Final = "/written"


START_TIMEOUT_S: Final = 30.0


class WatchedPeers(ControlledPeers):
    """Adapts an in-memory ensemble to the page's controls; ``say`` reports peers that exit on their own.

    ``failed`` is the callback for ``open_ensemble``, ``ensemble`` is its result, and ``served`` is set once all peers
    serve. The peers' election events are stored in ``folder``. Must run under ``testing.seeded``.
    """

    def __init__(self, specs: Sequence[PeerSpec], network: SimulatedNetwork, say: Callable[[str], None]) -> None:
        super().__init__(specs)
        self.ensemble: MemoryEnsemble
        self.folder: Path
        self.served = False
        self._network = network
        self._report = say
        self._exit_codes: dict[int, int] = {}

    def failed(self, life: Life, error: Exception) -> bool:
        """Return whether a peer's exit is tolerated: only after all have served, and never for a violated rule."""
        if not self.served or any(isinstance(leaf, InvariantViolation) for leaf in leaves(error)):
            return False
        code, why = explain(error)
        if life.peer.running:
            life.peer.end()
        self._exit_codes[life.peer.id] = code
        self._report(f"peer {life.peer.id} ended with code {int(code)}: {why}")
        self._publish_state()
        return True

    # Commands from the page

    def is_running(self, peer: int) -> bool:
        """Whether the peer is powered on and has not failed."""
        return self.ensemble.peers[peer].running

    def exit_code(self, peer: int) -> int | None:
        """Return the exit code that the peer's process would have had; None after a power cut."""
        return self._exit_codes.get(peer)

    def past_file(self, peer: int) -> Path:
        """Return the path of the peer's event file, on the real disk because its own disk is in memory."""
        return self.folder / f"peer{peer}.jsonl"

    async def _kill(self, peer: int) -> None:
        self.ensemble.power_off(peer)
        self._exit_codes.pop(peer, None)
        # Unpause the peer, so that its cancelled tasks can finish.
        self._thaw(peer)
        self._publish_state()
        await self.ensemble.wait_down(peer)

    async def _start(self, peer: int) -> None:
        await self.ensemble.wait_down(peer)
        try:
            await self.ensemble.start(peer)
        finally:
            self._publish_state()  # The page that sent the command may have disconnected.

    def _pause_or_resume(self, peer: int, *, go: bool) -> None:
        change = schedule().thaw if go else schedule().freeze
        change(self.ensemble.peers[peer].node)

    def _thaw(self, peer: int) -> None:
        self._paused.discard(peer)
        self._pause_or_resume(peer, go=True)

    def thaw_all(self) -> None:
        """Resume every paused peer; a paused peer could never shut down."""
        for peer in self._specs:
            self._thaw(peer)

    async def _partition(self, groups: list[list[int]], before: list[list[int]]) -> None:
        await trio.lowlevel.checkpoint()
        for peer, other in combinations(self._specs, 2):
            # Do not briefly heal links that stay cut: all held-back traffic would arrive.
            if (was := other in partitioned_from(peer, before)) != (other in partitioned_from(peer, groups)):
                change = self._network.heal if was else self._network.cut
                change(self.ensemble.peers[peer].node, self.ensemble.peers[other].node)


async def run(
    specs: Sequence[PeerSpec],
    seed: int,
    writes_per_s: float,
    say: Callable[[str], None],
    serving: Callable[[str], None],
    page_port: int = 0,
) -> None:
    """Run an ensemble on the client and admin ports of ``specs`` and write to it, until cancelled.

    ``serving`` is called with the page's URL once all peers serve; ``say`` reports later peer exits. ``seed`` seeds the
    randomness of peers, network and disks. Must be run by ``testing.seeded.run_in_real_time``.

    Raises:
        OSError: a port of the page cannot be bound; ``filename`` holds its URL.
        InvariantViolation: a rule of ``testing.safety`` was violated.
    """
    network = new_network()
    peers = WatchedPeers(specs, network, say)
    known = frozenset(parse_origin(spec.admin) for spec in specs if spec.admin is not None)
    controls = Controls(AdminSettings(host=LOOPBACK, port=page_port, origins=known), peers)
    with TemporaryDirectory(prefix="trioquorum-") as folder:
        peers.folder = Path(folder)
        await _run(specs, seed, writes_per_s, network, peers, controls, serving)


async def _run(
    specs: Sequence[PeerSpec],
    seed: int,
    writes_per_s: float,
    network: SimulatedNetwork,
    peers: WatchedPeers,
    controls: Controls,
    serving: Callable[[str], None],
) -> None:
    async with open_ensemble(
        network,
        peers=len(specs),
        settings=Settings(keep_connections=True),
        seed=seed,
        disk=lambda peer: disk(peer, seed),
        failed=peers.failed,
        start=False,
    ) as ensemble:
        peers.ensemble = ensemble
        _delay(ensemble, network, seed)
        async with trio.open_nursery() as nursery:
            url = await nursery.start(controls.port.run, name="the ensemble's page")
            for spec in specs:
                _configure_ports(ensemble.peers[spec.id], specs, url, peers.past_file(spec.id))
            try:
                await ensemble.start()
                await ensemble.wait_serving(within_s=START_TIMEOUT_S)
                peers.served = True
                serving(url)
                await write(ensemble, writes_per_s)
            finally:
                peers.thaw_all()


def _delay(ensemble: MemoryEnsemble, network: SimulatedNetwork, seed: int) -> None:
    rng = random.Random(f"network/{seed}")
    nodes = [peer.node for peer in ensemble.peers.values()]
    for number, node in enumerate(nodes):
        for other in nodes[number + 1 :]:
            network.delay(node, other, DELAY_S, jitter_s=DELAY_S, random=rng)


def disk(peer: int, seed: int) -> SimDisk:
    """Create a peer's initial disk, which simulates the damage of real power cuts."""
    return SimDisk(random.Random(f"disk/{seed}/{peer}"), POWER_CUTS, Counter(), flush_latency_s=FLUSH_S)


def _configure_ports(peer: MemoryPeer, specs: Sequence[PeerSpec], page: str, past: Path) -> None:
    """Configure a peer's client port and admin port; the latter accepts the other peers and ``page`` as origins."""
    ports = {spec.id: spec for spec in specs}
    here = peer.config
    known = tuple(
        msgspec.structs.replace(spec, client=ports[spec.id].client, admin=ports[spec.id].admin) for spec in here.peers
    )
    mine = ports[peer.id].client
    addresses = here.client_addresses + (() if mine is None else (mine,))
    peer.config = msgspec.structs.replace(here, peers=known, client_addresses=addresses)
    settings = build_admin_settings(peer.config, origins=(page,), needed=True)
    assert settings is not None, "every peer has an admin port here"
    settings = msgspec.structs.replace(settings, past_file=past)

    async def serve(config: ServerConfig, events: Events, env: Surroundings) -> None:
        task_tree.ROOT.set(trio.lowlevel.current_task())
        await admin_server.serve(config, events, settings, msgspec.structs.replace(env, wall_ms=wall_clock_ms))

    peer.serve = serve


# The background client


async def write(ensemble: MemoryEnsemble, writes_per_s: float) -> None:
    """Write to one znode through any available peer until cancelled, retrying on failure."""
    if not writes_per_s:
        await trio.sleep_forever()
    pause_s = 1 / writes_per_s
    while True:
        try:
            async with ensemble.client(session_timeout_ms=SESSION_TIMEOUT_MS) as client:
                await _write(client, pause_s)
        except ConnectFailed:
            await trio.sleep(pause_s)  # There is no quorum at the moment.


async def _write(client: Client, pause_s: float) -> None:
    """Write in a loop until the session ends."""
    await trio.lowlevel.checkpoint()
    number = 0
    while not client.state.ended:
        number += 1
        try:
            await client.set(WRITTEN, str(number).encode())
        except RequestFailed as error:
            if error.code is Code.NONODE:
                await _create(client)
        await trio.sleep(pause_s)


async def _create(client: Client) -> None:
    try:
        await client.create(WRITTEN)
    except RequestFailed:
        await trio.lowlevel.checkpoint()  # The next write retries.


# Recording a simulation for the page: the same run, with one more subscriber to its events.


class RecordedTrace(Trace):
    """A trace that also writes its events to a recording."""

    def __init__(self, recorder: Recorder, tell: LineSink | None) -> None:
        super().__init__(tell)
        self._recorder = recorder

    def add(self, time_s: float, peer: int, event: Event) -> None:
        """Add an event of ``peer`` (0 for the nemesis) to the trace and the recording."""
        super().add(time_s, peer, event)
        self._recorder.add(time_s, peer, event)

    def note_process(self, peer: int, state: str) -> None:
        """Record the state of a process, which a peer cannot report itself, and many faults do not name."""
        self._recorder.add(trio.current_time(), 0, FaultInjected(fault="process", what=f"peer {peer} is {state}"))


def simulate_recorded(plan: Plan, file: BinaryIO, tell: LineSink | None = None) -> tuple[Report, int]:
    """Run ``plan`` like ``simulation.simulate``, and write a recording of it to ``file``.

    Returns the report and the number of final events that exceeded the recording's size limit.
    """
    recorder = Recorder(file, f"seed {plan.seed}", initial_members(plan))
    return simulate(plan, trace=RecordedTrace(recorder, tell)), recorder.left_out


def initial_members(plan: Plan) -> list[MemberInfo]:
    """Return the initial members of a plan's ensemble."""

    def member(peer: int) -> MemberInfo:
        voter = peer <= plan.peers
        quorum, election, client = (
            str(Address("memory", node_name(peer), port)) for port in (QUORUM_PORT, ELECTION_PORT, CLIENT_PORT)
        )
        return MemberInfo(
            id=peer,
            role="participant" if voter else "observer",
            weight=plan.weights[peer - 1] if plan.weights and voter else 1,
            group=plan.groups[peer - 1] if plan.groups and voter else None,
            quorum=quorum,
            election=election,
            client=client,
            admin=None,
        )

    return [member(peer) for peer in range(1, plan.peers + plan.observers + 1)]
