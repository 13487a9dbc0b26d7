"""Degrade one part of an ensemble while a client writes at each peer; measure write pauses and check for lost
writes.
"""

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

import msgspec
import trio
from anyio.abc import ByteStream

from tests.compatibility.interop.namespaces.alike_peers import SYNC_LIMIT_TICKS, TICK_TIME_MS, AlikePeers
from tests.compatibility.interop.namespaces.nemesis import NotServing
from tests.compatibility.interop.namespaces.network import OBSERVER, Network
from tests.compatibility.interop.namespaces.slow_links import slow_links
from trioquorum.client import Dial, connect
from trioquorum.errors import TrioquorumError

ROOT: Final = "/written"
WRITE_EVERY_S: Final = 0.1
PATIENCE_MS: Final = 4000
"""Timeout for a write or a new session, after which the client starts over."""
SERVE_WITHIN_S: Final = 180.0
"""After a long partition, TCP may wait two minutes before it retransmits."""
WARM_UP_S: Final = 3.0
BEHIND_S: Final = (SYNC_LIMIT_TICKS + 1) * TICK_TIME_MS / 1000
ONE_WAY_S: Final = 0.5
STILL_S, RUNS_S = 1.0, 2.0


class Patient(msgspec.Struct, frozen=True):
    """A serving ensemble, with its ``leader`` and its lowest-id ``follower`` as of before the fault."""

    network: Network
    peers: AlikePeers
    leader: int
    follower: int

    def ways_from(self, one: int) -> set[tuple[int, int]]:
        """Return the (from, to) directions from peer ``one`` to all others."""
        return {(one, other) for other in self.peers.ids if other != one}

    def ways_to(self, one: int) -> set[tuple[int, int]]:
        """Return the (from, to) directions from all other peers to peer ``one``."""
        return {(other, one) for other in self.peers.ids if other != one}


# The cases. Each is sick inside its block, and healed after it.


@asynccontextmanager
async def _cut(patient: Patient, ways: set[tuple[int, int]]) -> AsyncIterator[None]:
    await trio.to_thread.run_sync(patient.network.cut, "sick", ways)  # The clients must not wait for ``nft``.
    yield
    patient.network.heal()


def _hub(patient: Patient) -> AbstractAsyncContextManager[None]:
    return _cut(patient, set(itertools.permutations(set(patient.peers.ids) - {patient.follower}, 2)))


@asynccontextmanager
async def _hub_behind(patient: Patient, *, leader_dies: bool = False) -> AsyncIterator[None]:
    """Make the hub lag. A live leader may resynchronize it before noticing its lost quorum; a dead one cannot."""
    alone = patient.ways_from(patient.follower) | patient.ways_to(patient.follower)
    await trio.to_thread.run_sync(patient.network.cut, "behind", alone)
    await trio.sleep(BEHIND_S)
    async with _hub(patient), _killed(patient) if leader_dies else nullcontext():
        await trio.to_thread.run_sync(patient.network.heal, "behind")
        yield


def _far(patient: Patient) -> AbstractAsyncContextManager[None]:
    return slow_links(patient.network, patient.ways_from(patient.leader) | patient.ways_to(patient.leader), ONE_WAY_S)


@asynccontextmanager
async def _disk_hangs(patient: Patient, one: int) -> AsyncIterator[None]:
    patient.peers.disk_hangs(one).touch()
    yield
    patient.peers.disk_hangs(one).unlink()


@asynccontextmanager
async def _stands_still(patient: Patient, one: int) -> AsyncIterator[None]:
    async def stop_and_go() -> None:
        while True:
            patient.peers.pause(one)
            await trio.sleep(STILL_S)
            patient.peers.resume(one)
            await trio.sleep(RUNS_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_and_go)
        yield
        nursery.cancel_scope.cancel()
    patient.peers.resume(one)


@asynccontextmanager
async def _killed(patient: Patient) -> AsyncIterator[None]:
    patient.peers.kill(patient.leader)
    yield
    patient.peers.start(patient.leader)


CASES: Final[dict[str, Callable[[Patient], AbstractAsyncContextManager[None]]]] = {
    "hub": _hub,
    "hub-behind": _hub_behind,
    "hub-behind-killed": lambda it: _hub_behind(it, leader_dies=True),
    "leader-deaf": lambda it: _cut(it, it.ways_to(it.leader)),
    "leader-mute": lambda it: _cut(it, it.ways_from(it.leader)),
    "leader-far": _far,
    "leader-disk": lambda it: _disk_hangs(it, it.leader),
    "leader-still": lambda it: _stands_still(it, it.leader),
    "follower-still": lambda it: _stands_still(it, it.follower),
    "leader-killed": _killed,
}


# The clients, and what they saw.


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a case. In a pause no write is acknowledged; ``late`` refers to the second half of the fault."""

    pause_s: float
    late_pause_s: float
    late_writes: int
    acknowledged: int
    lost: list[str]


def longest_pause(times: list[float], start: float, end: float) -> float:
    """Return the longest gap in ``times`` up to ``end``. A gap that includes ``start`` counts in full."""
    inside = [
        max((at for at in times if at <= start), default=start),
        *sorted(at for at in times if start < at < end),
        end,
    ]
    return max(b - a for a, b in itertools.pairwise(inside))


def outcome(acknowledged: dict[str, float], written: set[str], start: float, seconds: float) -> Outcome:
    """Compute the outcome from the writes' acknowledgement times and the znodes that exist at the end."""
    times, half, end = list(acknowledged.values()), start + seconds / 2, start + seconds
    return Outcome(
        pause_s=longest_pause(times, start, end),
        late_pause_s=longest_pause(times, half, end),
        late_writes=sum(half < at < end for at in times),
        acknowledged=len(times),
        lost=sorted(acknowledged.keys() - written),
    )


async def measure(
    folder: Path,
    case: str,
    seconds: float,
    *,
    peers: int = 5,
    java: bool = False,
    examine: Callable[[Patient], Awaitable[object]] | None = None,
) -> Outcome:
    """Degrade a new ensemble for ``seconds``, and then for as long as ``examine`` runs. Files stay in ``folder``.

    Raises:
        NotServing: not all peers served in time, before or after the fault.
    """
    ids = list(range(1, peers + 1))
    acknowledged: dict[str, float] = {}
    with Network(ids) as network, AlikePeers(folder, network, ids, java=java) as ensemble:
        ensemble.start(*ids)
        leader = await _wait_serving(ensemble)
        patient = Patient(network, ensemble, leader, min(set(ids) - {leader}))
        async with connect(network.dial(leader)) as client:
            await client.create(ROOT)
        async with trio.open_nursery() as nursery:
            for i in ids:
                nursery.start_soon(write, network.dial(i, OBSERVER + i), i, acknowledged)
            await trio.sleep(WARM_UP_S)
            async with CASES[case](patient):
                start = trio.current_time()
                await trio.sleep(seconds)
                if examine is not None:
                    await examine(patient)
            nursery.cancel_scope.cancel()
        await _wait_serving(ensemble)
        everywhere = set.intersection(*[await _written(network, i) for i in ids])
    return outcome(acknowledged, everywhere, start, seconds)


async def write(dial: Dial, peer: int, acknowledged: dict[str, float]) -> None:
    """Create znodes through one peer until cancelled, one at a time.

    After any failure a new session starts while the old one is still closing. Otherwise the measurement would include
    the client's own delays: a second for the close, and the backoff between connection attempts.
    """
    names = (f"{peer}-{number}" for number in itertools.count())

    async def session(failed: trio.Event) -> None:
        once = _only_once(dial, failed)
        with suppress(TrioquorumError):
            async with connect(once, request_timeout_ms=PATIENCE_MS, connect_timeout_ms=PATIENCE_MS) as client:
                try:
                    while not failed.is_set():
                        began, name = trio.current_time(), next(names)
                        await client.create(f"{ROOT}/{name}")
                        acknowledged[name] = trio.current_time()
                        await trio.sleep_until(began + WRITE_EVERY_S)
                finally:
                    failed.set()
        failed.set()

    async with trio.open_nursery() as nursery:
        while True:
            failed = trio.Event()
            nursery.start_soon(session, failed)
            await failed.wait()
            await trio.sleep(WRITE_EVERY_S)


def _only_once(dial: Dial, failed: trio.Event) -> Dial:
    """Wrap ``dial`` so that a second connection attempt sets ``failed`` and blocks forever."""
    tries = itertools.count()

    async def first() -> ByteStream:
        if next(tries):
            failed.set()
            await trio.sleep_forever()
        return await dial()

    return first


async def _wait_serving(peers: AlikePeers) -> int:
    """Wait until all peers serve, and return the leader's id."""
    modes: dict[int, str | None] = {}
    with trio.move_on_after(SERVE_WITHIN_S):
        while not peers.one_leads(modes := await peers.modes()):
            await trio.sleep(0.2)
        return next(i for i, mode in modes.items() if mode == "leader")
    raise NotServing(f"too slow: not within {SERVE_WITHIN_S:g} s; the peers are {modes}")


async def _written(network: Network, peer: int) -> set[str]:
    """Return the znodes on one peer, retrying because a timeout started by the fault may still cause an election."""
    with trio.move_on_after(SERVE_WITHIN_S):
        while True:
            with suppress(TrioquorumError):
                async with connect(network.dial(peer)) as client:
                    await client.sync(ROOT)
                    return set(await client.get_children(ROOT))
            await trio.sleep(0.2)
    raise NotServing(f"peer {peer} did not answer within {SERVE_WITHIN_S:g} s")
