"""A simulation to watch: an ensemble in memory and in real time, with the page and its controls, and a client at work.

Peers are those of ``trioquorum.testing``, on its network and disks: one that is killed loses what was not flushed, one
that is paused takes no step, and all safety rules are checked. Clients reach them by TCP as well. What the checker
remembers grows with every transaction: this is made for hours.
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

from trioquorum.admin import feed_connection, server as admin_server
from trioquorum.admin.controls import ControlledPeers, Controls, partitioned_from
from trioquorum.admin.feed import MemberInfo, Recorder
from trioquorum.admin.settings import AdminSettings, origin_of, settings_of
from trioquorum.client import Client
from trioquorum.config import PeerSpec, ServerConfig
from trioquorum.errors import Code, ConnectFailed, RequestFailed, leaves
from trioquorum.events import Event, Events
from trioquorum.invariants import InvariantViolation
from trioquorum.peer.run import Surroundings
from trioquorum.process.clocks import wall_clock_ms
from trioquorum.process.lifecycle import explain
from trioquorum.simulator.plan import Plan
from trioquorum.simulator.simulation import LineSink, Report, Trace, simulate
from trioquorum.testing.ensemble import MemoryEnsemble, open_ensemble
from trioquorum.testing.network import CLIENT_PORT, ELECTION_PORT, QUORUM_PORT, SimulatedNetwork, new_network, node_name
from trioquorum.testing.peer import Life, MemoryPeer
from trioquorum.testing.seeded import schedule
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum.transport import LOOPBACK, Address

DELAY_S: Final = 0.002
"""Between two peers, and up to as much more."""

FLUSH_S: Final = 0.002
POWER_CUTS: Final = DiskFaults(torn_rate=0.5, garbage_rate=0.5, done_rate=0.5, unfinished_rate=0.5, zeros_rate=0.5)
SESSION_TIMEOUT_MS: Final = 4000
WRITTEN: Final = "/written"


START_TIMEOUT_S: Final = 30.0


class WatchedPeers(ControlledPeers):
    """The peers of an ensemble in memory to the page's controls; ``say`` is told which of them end by themselves.

    ``failed`` is for ``open_ensemble``, ``ensemble`` what it made, and ``served`` is set once all peers serve. What
    peers tell of elections is kept in ``folder``. Needs a run of ``testing.seeded``.
    """

    def __init__(self, specs: Sequence[PeerSpec], network: SimulatedNetwork, say: Callable[[str], None]) -> None:
        super().__init__(specs)
        self.ensemble: MemoryEnsemble
        self.folder: Path
        self.served = False
        self._network = network
        self._say = say
        self._codes: dict[int, int] = {}

    def failed(self, life: Life, error: Exception) -> bool:
        """A peer that stops by itself once all have served may be started again; but not if a rule broke."""
        if not self.served or any(isinstance(leaf, InvariantViolation) for leaf in leaves(error)):
            return False
        code, why = explain(error)
        if life.peer.running:
            life.peer.end()
        self._codes[life.peer.id] = code
        self._say(f"peer {life.peer.id} ended with code {int(code)}: {why}")
        self._publish_state()
        return True

    # Orders

    def is_running(self, peer: int) -> bool:
        """Whether it has power, and did not fail."""
        return self.ensemble.peers[peer].running

    def exit_code(self, peer: int) -> int | None:
        """That of a process; none after a power cut."""
        return self._codes.get(peer)

    def past_file(self, peer: int) -> Path:
        """On a real disk: its own is only in memory."""
        return self.folder / f"peer{peer}.jsonl"

    async def _kill(self, peer: int) -> None:
        self.ensemble.power_off(peer)
        self._codes.pop(peer, None)
        # A machine without power is not paused either: its tasks must take their last steps.
        self._thaw(peer)
        self._publish_state()
        await self.ensemble.wait_down(peer)

    async def _start(self, peer: int) -> None:
        await self.ensemble.wait_down(peer)
        try:
            await self.ensemble.start(peer)
        finally:
            self._publish_state()  # The page that ordered it may be gone meanwhile.

    def _pause_or_resume(self, peer: int, *, go: bool) -> None:
        change = schedule().thaw if go else schedule().freeze
        change(self.ensemble.peers[peer].node)

    def _thaw(self, peer: int) -> None:
        self._paused.discard(peer)
        self._pause_or_resume(peer, go=True)

    def thaw_all(self) -> None:
        """Let every paused peer go on: without that it never ends."""
        for peer in self._specs:
            self._thaw(peer)

    async def _partition(self, groups: list[list[int]], before: list[list[int]]) -> None:
        await trio.lowlevel.checkpoint()
        for peer, other in combinations(self._specs, 2):
            # What stays parted is not healed for a moment: all that is held back would arrive.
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
    """Run an ensemble whose client and admin ports are those of ``specs`` until cancelled, and write to it.

    ``serving`` is called with the page's URL when all peers serve; ``say`` is told what befalls one later. ``seed`` is
    what peers, network and disks draw their chance from. To be run by ``testing.seeded.run_in_real_time``.

    Raises:
        OSError: a port of the page cannot be bound; ``filename`` holds its URL.
        InvariantViolation: a rule of ``testing.safety`` was broken.
    """
    network = new_network()
    peers = WatchedPeers(specs, network, say)
    known = frozenset(origin_of(spec.admin) for spec in specs if spec.admin is not None)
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
        network, peers=len(specs), seed=seed, disk=lambda peer: disk(peer, seed), failed=peers.failed, start=False
    ) as ensemble:
        peers.ensemble = ensemble
        _delay(ensemble, network, seed)
        async with trio.open_nursery() as nursery:
            url = await nursery.start(controls.port.run, name="the ensemble's page")
            for spec in specs:
                _show(ensemble.peers[spec.id], specs, url, peers.past_file(spec.id))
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
    """A peer's first disk: power cuts leave on it what they leave on real ones."""
    return SimDisk(random.Random(f"disk/{seed}/{peer}"), POWER_CUTS, Counter(), flush_latency_s=FLUSH_S)


def _show(peer: MemoryPeer, specs: Sequence[PeerSpec], page: str, past: Path) -> None:
    """Give a peer its client port and its admin port, whose origins are the others' and ``page``."""
    ports = {spec.id: spec for spec in specs}
    here = peer.config
    known = tuple(
        msgspec.structs.replace(spec, client=ports[spec.id].client, admin=ports[spec.id].admin) for spec in here.peers
    )
    mine = ports[peer.id].client
    addresses = here.client_addresses + (() if mine is None else (mine,))
    peer.config = msgspec.structs.replace(here, peers=known, client_addresses=addresses)
    settings = settings_of(peer.config, origins=(page,), needed=True)
    assert settings is not None, "every peer has an admin port here"
    settings = msgspec.structs.replace(settings, past_file=past)

    async def serve(config: ServerConfig, events: Events, env: Surroundings) -> None:
        feed_connection.ROOT.set(trio.lowlevel.current_task())
        await admin_server.serve(config, events, settings, msgspec.structs.replace(env, wall_ms=wall_clock_ms))

    peer.serve = serve


# The client at work


async def write(ensemble: MemoryEnsemble, writes_per_s: float) -> None:
    """Write to one node, to whichever peer answers, until cancelled; what fails is tried again."""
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
    """As long as the session lasts."""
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
        await trio.lowlevel.checkpoint()  # The next write finds out.


# A simulation that is recorded for the page: the same run, with one more reader of its events.


class RecordedTrace(Trace):
    """A trace whose events are written down as well."""

    def __init__(self, recorder: Recorder, tell: LineSink | None) -> None:
        super().__init__(tell)
        self._recorder = recorder

    def add(self, time_s: float, peer: int, event: Event) -> None:
        """One event of ``peer``, or of no peer (0)."""
        super().add(time_s, peer, event)
        self._recorder.add(time_s, peer, event)


def simulate_recorded(plan: Plan, file: BinaryIO, tell: LineSink | None = None) -> tuple[Report, int]:
    """Carry ``plan`` out as ``testing.simulation.simulate`` does, and write a recording of it to ``file``.

    Returns the report, and how many events at the end found no room.
    """
    recorder = Recorder(file, f"seed {plan.seed}", members_of(plan))
    return simulate(plan, trace=RecordedTrace(recorder, tell)), recorder.left_out


def members_of(plan: Plan) -> list[MemberInfo]:
    """The ensemble of a plan as it begins."""

    def member(peer: int) -> MemberInfo:
        voter = peer <= plan.peers
        quorum, election, client = (
            str(Address("memory", node_name(peer), port)) for port in (QUORUM_PORT, ELECTION_PORT, CLIENT_PORT)
        )
        return MemberInfo(
            id=peer,
            role="participant" if voter else "observer",
            weight=1,
            group=plan.groups[peer - 1] if plan.groups and voter else None,
            quorum=quorum,
            election=election,
            client=client,
            admin=None,
        )

    return [member(peer) for peer in range(1, plan.peers + plan.observers + 1)]
