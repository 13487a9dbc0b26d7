"""The reconfiguration workload: peers join, leave, swap roles and move while other workloads and faults continue."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import ClassVar, Final, Literal, Protocol

import msgspec
import trio

from trioquorum.client import Client
from trioquorum.errors import Code
from trioquorum.invariants import invariant
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.workloads.base import Workload, WorkloadContext, unless
from trioquorum.tree.acl import digest_id
from trioquorum.wire.records import Op
from trioquorum.wire.txn import SetDataTxn, Txn
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.reconfig import ANY_VERSION, parse_config

CLIENTS: Final = 2
INTERVALS_S: Final = (0.2, 1.0, 3.0)
"""Possible mean times between two changes by an operator, independent of the plan's think time."""

PASSWORD: Final = b"super:storm"
VOTERS_MIN: Final = 2
SETTINGS: Final[Mapping[str, bool | int | float | str]] = MappingProxyType(
    {"reconfig_enabled": True, "super_digest": digest_id(PASSWORD), "voters_min": VOTERS_MIN}
)
"""The ``config.Settings`` that this workload requires on the peers."""

NO_VERSION: Final = 1
"""A version that no configuration has: versions are zxids, or 0."""

ALTERNATE_PORTS: Final = {"quorum": (7001, 7002), "election": (7101, 7102)}
"""Ports a peer may move to."""

WEIGHTS: Final = (5, 2, 2, 3, 2, 3, 2, 3, 2)
"""The relative frequency of each kind of change."""

Role = Literal["participant", "observer"]


class Reconfig(Workload):
    """Changes the membership at random; every acknowledged change must be committed, and no invalid one.

    After the faults it restores a membership of all peers that were ever started, plus others if these are too few, and
    ends once that has succeeded.
    """

    name = "storm"
    paths: ClassVar[tuple[str, ...]] = ()

    def __init__(self, context: ReconfigContext) -> None:
        super().__init__(context)
        self.members = context
        self.made: dict[int, str] = {}
        self.wrong: list[str] = []
        self._restored = False
        self._interval_s = context.rng.choice(INTERVALS_S)

    @property
    def over(self) -> bool:
        """Whether the full membership has been restored; this workload continues past the end of the run until then."""
        return self._restored or self.context.history.full

    async def run(self) -> None:
        """Run two operators that do not coordinate with each other."""
        async with trio.open_nursery() as nursery:
            for number in range(CLIENTS):
                nursery.start_soon(self.work, f"storm-{number}", self._step)

    async def pause(self, times: float = 1.0) -> None:
        """Sleep for an operator's random think time."""
        await trio.sleep(self.rng.expovariate(1 / (self._interval_s * times)))

    async def prepare(self, client: Client) -> None:
        """Authenticate as the superuser, who may reconfigure."""
        await client.add_auth("digest", PASSWORD)

    async def _step(self, client: Client) -> None:
        await trio.lowlevel.checkpoint()
        config = parse_config((await client.get_config())[0])
        if not config.members:
            self._restored = True  # A standalone server has no membership to change.
        elif self.members.calm:
            await self._restore(client)
        else:
            await self._change(client, config)

    async def _reconfigure(self, client: Client, change: Change) -> None:
        text, stat = await client.reconfig(
            change.joining, change.leaving, new_members=change.members, from_config=change.version
        )
        self.made[stat.mzxid] = text

    # Changes

    async def _change(self, client: Client, config: QuorumConfig) -> None:
        """Attempt one random membership change; the ensemble refuses those that are invalid."""
        await trio.lowlevel.checkpoint()
        kind = self.rng.choices(
            ("join", "leave", "depose", "swap", "move", "exchange", "all", "wrong", "stop"), WEIGHTS
        )[0]
        inside, outside = (
            sorted(config.members),
            [peer for peer in self.members.all_peers if peer not in config.members],
        )
        if kind == "stop":
            await self._stop(outside)
        elif kind == "wrong":
            await self._try_invalid_change(client, inside)
        elif kind == "join" and outside:
            await self._add(client, self.rng.choice(outside))
        elif kind == "leave":
            await self._reconfigure(client, Change(leaving=[self.rng.choice(inside)]))
        elif kind == "depose":
            leader = self.members.leader()
            if leader is not None and len(config.voters) > VOTERS_MIN:
                await self._reconfigure(client, Change(leaving=[leader]))
        elif kind == "swap":
            peer = self.rng.choice(inside)
            role: Role = "observer" if peer in config.voters else "participant"
            await self._reconfigure(client, Change(joining=[self.members.line(peer, role)]))
        elif kind == "move":
            ports = {
                port: self.rng.choice(ALTERNATE_PORTS[port]) for port in ALTERNATE_PORTS if self.rng.random() < 0.6
            }
            peer = self.rng.choice(inside)
            await self._reconfigure(client, Change(joining=[self.members.line(peer, config.members[peer].role, ports)]))
        elif kind == "exchange" and outside:
            await self._add(client, self.rng.choice(outside), self.rng.choice(inside))
        else:
            await self._reconfigure(client, Change(members=await self._any_members()))

    async def _add(self, client: Client, joiner: int, *leaving: int) -> None:
        await self.members.start(joiner)
        role: Role = "participant" if self.rng.random() < 0.7 else "observer"
        if self.rng.random() < 0.5:
            await self.pause()
        await self._reconfigure(client, Change(joining=[self.members.line(joiner, role)], leaving=leaving))

    async def _any_members(self) -> list[str]:
        """Start a random set of voters and observers, and return their server lines."""
        await trio.lowlevel.checkpoint()
        peers = list(self.members.all_peers)
        self.rng.shuffle(peers)
        voters = self.rng.randint(min(VOTERS_MIN, len(peers)), len(peers))
        listed = peers[: self.rng.randint(voters, len(peers))]
        for peer in listed:
            await self.members.start(peer)
        return [self.members.line(it, "participant" if at < voters else "observer") for at, it in enumerate(listed)]

    async def _stop(self, outside: list[int]) -> None:
        """Stop a peer that is believed not to be a member; a concurrent change may be adding it."""
        await trio.lowlevel.checkpoint()
        running = [peer for peer in outside if peer in self.members.begun]
        if running:
            await self.members.stop(self.rng.choice(running))

    async def _try_invalid_change(self, client: Client, inside: list[int]) -> None:
        """Attempt a change that must fail for any current membership."""
        peer = self.rng.choice(inside)
        change = self.rng.choice(
            (
                Change(leaving=[peer], version=NO_VERSION),
                Change(members=[self.members.line(peer, "participant")]),
                Change(members=[self.members.line(other, "observer") for other in inside]),
                Change(joining=[f"server.{peer}=nowhere"]),
                Change(joining=[self.members.line(peer).partition(";")[0]]),
            )
        )
        await self._reconfigure(client, change)
        self.wrong.append(str(change))

    async def _restore(self, client: Client) -> None:
        """Restore the full membership in one change, or one peer at a time if it has no quorum yet."""
        begun = self._required_peers()
        for peer in begun:
            await self.members.start(peer)
        await client.sync()
        text, _ = await client.get_config()
        wanted = self._default_membership(begun).members
        there = parse_config(text).members
        differ = [peer for peer in sorted(wanted | there) if wanted.get(peer) != there.get(peer)]
        if not differ:
            # Also check that an incremental change works.
            await self._reconfigure(client, Change(joining=[self.members.line(begun[0])]))
            self._restored = True
        elif await unless(
            self._reconfigure(client, Change(members=[self.members.line(peer) for peer in begun])),
            Code.NEWCONFIGNOQUORUM,
        ):
            await self.pause()
        else:
            peer = self.rng.choice(differ)
            observes = peer in there and there[peer].role == "observer"
            leaves = peer not in wanted or (observes and self.rng.random() < 0.5)
            change = Change(leaving=[peer]) if leaves else Change(joining=[self.members.line(peer)])
            await self._reconfigure(client, change)

    def _required_peers(self) -> list[int]:
        """Return the peers that were ever started, plus as many others as ``VOTERS_MIN`` requires."""
        chosen = list(self.members.begun)
        others = [peer for peer in self.members.all_peers if peer not in chosen]
        while others and len(self._default_membership(chosen).voters) < VOTERS_MIN:
            chosen.append(others.pop(0))
        return chosen

    def _default_membership(self, peers: Sequence[int]) -> QuorumConfig:
        """Return a membership of ``peers``, each in its original role."""
        return parse_config("\n".join(map(self.members.line, peers)))

    def check(self, truth: CommittedHistory) -> None:
        """Check that every acknowledged change was committed, and that no invalid one succeeded."""
        invariant(not self.wrong, "an invalid reconfig is refused", made=self.wrong)
        done = {txn.header.zxid: txn.record for txn in _reconfigurations(truth)}
        for zxid, text in self.made.items():
            record = done.get(zxid)
            there = record.data if isinstance(record, SetDataTxn) else None
            invariant(there == text.encode(), "an acknowledged reconfig is committed", zxid=zxid, told=text, made=there)


class Change(msgspec.Struct, frozen=True):
    """The arguments of ``Client.reconfig``; ``version`` is the required current version."""

    joining: Sequence[str] = ()
    leaving: Sequence[int] = ()
    members: Sequence[str] | None = None
    version: int = ANY_VERSION


class ReconfigContext(WorkloadContext, Protocol):
    """A workload context whose ensemble can be reconfigured.

    ``all_peers`` holds the ids of all peers, members or not, and ``begun`` those that were ever started. Once it is
    ``calm`` no more faults are injected, and every peer that was ever started is running or starting.
    """

    all_peers: tuple[int, ...]

    @property
    def begun(self) -> tuple[int, ...]:
        """The peers that were ever started."""

    @property
    def calm(self) -> bool:
        """Whether all faults are over."""

    def leader(self) -> int | None:
        """Return the id of the current leader, or None."""

    def line(self, peer: int, role: Role | None = None, ports: Mapping[str, int] = MappingProxyType({})) -> str:
        """Return the server line of ``peer``, in its original role unless one is given."""

    async def start(self, peer: int) -> None:
        """Start a peer; no effect if it is running."""

    async def stop(self, peer: int) -> None:
        """Stop a peer gracefully; no effect if it is not running."""


def _reconfigurations(truth: CommittedHistory) -> Iterator[Txn]:
    return (txn for _, txn in truth.txns if txn.header.type == Op.RECONFIG)
