"""Drives the election state machine of ``zab/election.py`` with a timer, links and log events (FastLeaderElection).

``ElectionDriver`` lives as long as the peer, because a peer that has a leader still answers LOOKING peers. ``run``
passes every notification from the mesh (``peer/election/mesh.py``) to the machine, in any state. ``look_for_leader``
runs one election to completion; ``peer/quorum_peer.py`` calls it whenever a role ends. Both execute effects through
``_perform``, which never yields, so the effects of two calls cannot interleave.

The only timer is a deadline (``_due``) that ``look_for_leader`` waits for. If it is reset, ``look_for_leader`` wakes up
and waits for the new deadline; an old deadline that expires at the same moment is ignored.

Effects that need outside input set a flag and wake ``look_for_leader``: whether this peer may lead alone (``Oracle``,
for ensembles of two), and whether a membership change requires restarting the round.

The winner is decided only in ``zab/election.py``, which can be tested without a clock or a network.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import msgspec
import trio

from trioquorum.errors import ConfigError, RoleEnded
from trioquorum.events import Elected, Events, LinksSlow, LogRateLimiter, SecondLeader, VotersUnreached
from trioquorum.peer.election.mesh import ElectionMesh
from trioquorum.pipeline.stats import ServerStats
from trioquorum.wire.election import Notification, PeerState, RestoredData
from trioquorum.zab.election import Election
from trioquorum.zab.leader_placement import delay_limit
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.reconfig import parse_config
from trioquorum.zab.second_leader import SecondLeaderDetector
from trioquorum.zab.silence import SilenceDetector
from trioquorum.zab.votes import (
    AskOracle,
    ConnectAll,
    Done,
    Effect,
    FetchHistory,
    NewerConfigSeen,
    Observe,
    PartingVote,
    ReportLooking,
    Send,
    SendAgain,
    SendAll,
    SendHistory,
    ServerListSeen,
    Settle,
    Vote,
    Wait,
)

PARTING_VOTE_TIMEOUT_S: Final = 0.6
"""Time for the followers of a stopping leader to notice and start LOOKING."""

HANDOVER_WINDOW_S: Final = 3600.0
HANDOVERS_MAX: Final = 8
"""The number of handovers within ``HANDOVER_WINDOW_S`` that are remembered."""

PROBE_INTERVAL_TICKS: Final = 20
"""Interval between probes of the links to voters while there is a leader."""
PROBE_GRACE_TICKS: Final = 4
"""Extra wait for a probe reply that is missing after one tick, to tell a slow link from a broken one."""

PARTING_VOTE_LINGER_S: Final = 0.05
"""Time for the parting vote to arrive before the links close."""


class ElectionDriver:
    """Runs all elections of one peer, and answers LOOKING peers between them.

    ``open_mesh`` creates the ``mesh``, given the ``on_link_up`` and ``on_link_down`` callbacks. ``may_lead_alone``
    answers ``AskOracle``. ``on_config`` receives the report of each newer configuration that arrives with a vote, and
    returns whether to restart the round with it (quorum-protocol §5.1). ``inspect_config`` receives every
    configuration. ``on_server_list`` receives the server lists of serving peers while this peer has no history, and
    also returns whether to restart. ``silence`` learns of every voter's notifications, and adds its session grace to
    this peer's. ``second_leaders`` compares every notification with this peer's vote.
    """

    def __init__(
        self,
        election: Election,
        open_mesh: Callable[..., ElectionMesh],
        events: Events,
        may_lead_alone: Callable[[], Awaitable[bool]] | None = None,
        on_config: Callable[[NewerConfigSeen], bool] | None = None,
        inspect_config: Callable[[str], None] | None = None,
        on_server_list: Callable[[str], bool] | None = None,
        silence: SilenceDetector | None = None,
        second_leaders: SecondLeaderDetector | None = None,
    ) -> None:
        self._silence = silence
        self._second_leaders = second_leaders or SecondLeaderDetector(math.inf, math.inf)
        self._rate_limiter = LogRateLimiter(trio.current_time)
        self._election = election
        self._events = events
        self._done: Done | None = None
        self._due = 0.0
        self._settling = False
        self._may_lead_alone = may_lead_alone
        self._on_config = on_config
        self._inspect_config = inspect_config
        self._on_server_list = on_server_list
        self.server_lists: dict[int, str] = {}  # the configuration in the last vote of each voter
        self._on_voter_looking: Callable[[int], None] | None = None
        self._oracle_query_due = False
        self._restart = False
        self._lost_quorum = False
        self._exchange: SendHistory | FetchHistory | None = None
        self._wakeup = trio.Event()
        self._parting_vote: PartingVote | None = None
        self._handovers: deque[float] = deque(maxlen=HANDOVERS_MAX)
        self._probe_id, self._probed_at = 0, 0.0
        self._rtts: dict[int, float] = {}  # round-trip time of the current probe, by peer
        self._previous_rtts: dict[int, float] = {}
        self._probeable: set[int] = set()  # peers that reply to probes; ZooKeeper and earlier versions do not
        self._last_probe_from: dict[int, int] = {}  # the last probe id received from each peer
        self._excused: set[int] = set()  # peers for which a new link or an election explains a missing probe reply
        self._stats: ServerStats | None = None  # where ``watch_links`` reports
        self.mesh = open_mesh(on_link_up=self._link_up, on_link_down=self._link_down)

    @property
    def leading_votes(self) -> frozenset[int]:
        """The voters that elected this peer as leader; empty in every other state."""
        return self._election.leading_votes

    @property
    def newest_epoch(self) -> int:
        """The highest currentEpoch that any voter has reported since this peer started."""
        return self._election.newest_epoch

    @property
    def data_seen(self) -> bool:
        """Whether a voter has shown data that its epoch does not vouch for (``handshake.shows_data``)."""
        return self._election.data_seen

    @property
    def has_connectivity(self) -> bool:
        """Whether all voters report connectivity, so that an election finds a peer that reaches a quorum."""
        return self._election.supports_strict_mode()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Process notifications from the mesh, in any state, until cancelled."""
        task_status.started()
        while True:
            sender, note = await self._receive()
            self._report_second_leader(sender, note)
            if self._inspect_config is not None and note.config is not None:
                self._inspect_config(note.config)
            if note.config and sender in self._election.others:
                self.server_lists[sender] = note.config
            self._measure(sender, note)
            if self._silence is not None and sender in self._election.others:
                grace_ms = note.connectivity.grace_ms if note.connectivity else 0
                self._silence.on_notification(trio.current_time(), sender, grace_ms)
            if self._parting_vote is not None:
                self._perform(self._parting_vote.on_notification(sender, note))
                self._wakeup.set()
            else:
                self._perform(self._election.on_notification(sender, note))

    async def _receive(self) -> tuple[int, Notification]:
        """Return the next notification. Meanwhile, request the votes that can confirm a second leader."""
        while True:
            with trio.move_on_at(self._second_leaders.probe_at):
                return await self.mesh.receive()
            self._second_leaders.probe_at = math.inf
            self.measure_links()

    def _report_second_leader(self, sender: int, note: Notification) -> None:
        own = self._election.current_notification()
        report = self._second_leaders.on_notification(trio.current_time(), sender, note, own)
        if report is not None and self._rate_limiter.is_due(report.leader):
            self._events.emit(report)

    def find_second_leader(self) -> SecondLeader | None:
        """Return the report of a leader that is established under a different server list, if votes show one."""
        return self._second_leaders.find_confirmed(trio.current_time(), self._election.current_notification())

    @property
    def handovers(self) -> int:
        """The number of recent leader changes without an election."""
        return sum(at > trio.current_time() - HANDOVER_WINDOW_S for at in self._handovers)

    def measure_links(self) -> None:
        """Probe all connected voters; ``quorum_ms`` has the result once they reply."""
        if self._election.state is not PeerState.LOOKING:
            self._probed_at = trio.current_time()
            self._probe_id = max(self._probe_id + 1, int(self._probed_at * 1000))
            self._previous_rtts, self._rtts = self._rtts, {}
            self._excused.clear()
            for sid in self.mesh.linked().intersection(self._election.others):
                self._send_probe(sid)

    def can_replace(self, leader: int, voters: set[int]) -> bool:
        """Return whether ``leader`` has to answer probes, and ``voters`` form a quorum together with this peer."""
        is_quorum = self._election.time_to_quorum(dict.fromkeys(voters, 0.0)) is not None
        return is_quorum and self.has_connectivity and self._owes_probe_reply(leader)

    @property
    def quorum_ms(self) -> int:
        """This peer's round-trip time to a quorum in milliseconds, or −1 if unknown."""
        time_s = self._election.time_to_quorum(self._rtts)
        if time_s is None:
            time_s = self._election.time_to_quorum(self._previous_rtts)  # A new probe has just been sent.
        return -1 if time_s is None else math.ceil(1000 * time_s)

    async def watch_links(self, stats: ServerStats, tick_s: float) -> None:
        """Probe the links to voters periodically, and report slow or broken ones, until cancelled."""
        reported: tuple[int, ...] = ()
        self._stats = stats
        while True:
            await trio.sleep(PROBE_INTERVAL_TICKS * tick_s)
            self.measure_links()
            asked = self._probe_id
            await trio.sleep(tick_s)
            if self._unresponsive_peers() & self.mesh.linked():
                await trio.sleep(PROBE_GRACE_TICKS * tick_s)
            if self._election.state is PeerState.LOOKING or asked != self._probe_id:
                continue
            self._report_slow_links(stats, delay_limit(tick_s))
            silent = self._unresponsive_peers() - self._excused
            stats.unreached = tuple(sorted(silent))
            # A voter without a link is down, which has already been logged.
            linked = tuple(sorted(silent & self.mesh.linked()))
            if linked != reported:
                reported = linked
                self._events.emit(VotersUnreached(peers=linked))

    def _unresponsive_peers(self) -> set[int]:
        silent = self._probeable.intersection(self._election.others) - self._rtts.keys()
        return set(filter(self._owes_probe_reply, silent))

    def _owes_probe_reply(self, sid: int) -> bool:
        """Return False if the server list of ``sid`` does not have this peer as a voter, as while an ensemble grows."""
        try:
            return self._election.my_id in parse_config(self.server_lists[sid]).voters
        except (KeyError, ConfigError):
            return True

    def _report_slow_links(self, stats: ServerStats, limit_s: float) -> None:
        """Report the links whose last two probe replies were both late."""
        times = {sid: min(time_s, self._previous_rtts.get(sid, 0.0)) for sid, time_s in self._rtts.items()}
        slow = {sid: round(1000 * time_s) for sid, time_s in times.items() if time_s >= limit_s}
        if slow.keys() != stats.slow_links.keys():
            self._events.emit(LinksSlow(peers=tuple(sorted(slow)), round_trip_ms=max(slow.values(), default=0)))
        stats.slow_links = slow

    def _measure(self, sender: int, note: Notification) -> None:
        """Handle the link probe or probe reply in a notification. LOOKING peers take no part in probing."""
        links = note.connectivity
        if links is None or note.state is PeerState.LOOKING:
            self._probeable.discard(sender)
            self._clear_unreached(sender)
            return
        is_looking = self._election.state is PeerState.LOOKING
        if is_looking or sender not in self._probeable:
            self._excused.add(sender)  # This peer may have ignored the reply, or the sender the probe.
        self._probeable.add(sender)
        if is_looking:
            return
        if links.answers and links.answers == self._probe_id:
            self._rtts.setdefault(sender, trio.current_time() - self._probed_at)
            self._clear_unreached(sender)
        if links.asks and links.asks != self._last_probe_from.get(sender) and sender in self._election.others:
            self._last_probe_from[sender] = links.asks
            self._send_probe(sender)

    def _clear_unreached(self, sid: int) -> None:
        if self._stats is not None:
            self._stats.unreached = tuple(peer for peer in self._stats.unreached if peer != sid)

    def _send_probe(self, sid: int) -> None:
        """Send the latest probe and probe reply to ``sid`` together, because only the newest notification is queued."""
        note = self._election.current_notification()
        if note.connectivity is not None:
            answers = self._last_probe_from.get(sid, 0)
            links = msgspec.structs.replace(note.connectivity, asks=self._probe_id, answers=answers)
            self.mesh.send(sid, msgspec.structs.replace(note, connectivity=links))

    async def look_for_leader(self, *, zxid: int, peer_epoch: int) -> tuple[PeerState, Vote]:
        """Run an election, and return the role to take and the winning vote. ``run`` must be running.

        ``zxid`` is the last logged zxid, applied or not; ``peer_epoch`` is currentEpoch. Cancellation abandons the
        round.

        Raises:
            RoleEnded: another peer has a newer configuration.
            HistoryExchange: this peer has to send or fetch a history before the next round.
        """
        started_at = trio.current_time()
        self._done = None
        self._oracle_query_due = False
        self._restart = False
        self._exchange = None
        try:
            lost_quorum, self._lost_quorum = self._lost_quorum, False
            self._perform(self._election.start_round(zxid, peer_epoch, strict=lost_quorum))
            await trio.lowlevel.checkpoint()
            while self._done is None:
                if self._restart:
                    raise RoleEnded("the ensemble has a newer configuration")
                if self._exchange is not None:
                    raise HistoryExchange(self._exchange)
                if self._oracle_query_due and self._may_lead_alone is not None:
                    self._oracle_query_due = False
                    lead = await self._may_lead_alone()
                    self._perform(self._election.on_oracle_reply(lead=lead))
                else:
                    await self._wait_for_timer()
        finally:
            if self._done is None:
                self._election.abandon()
        done = self._done
        self._events.emit(
            Elected(
                leader=done.vote.leader,
                round=done.vote.round,
                voters=tuple(sorted(done.voters)),
                duration_ms=round((trio.current_time() - started_at) * 1000),
            )
        )
        return done.state, done.vote

    @property
    def leaves(self) -> bool:
        """Whether this stopping leader is waiting to cast a parting vote."""
        return self._parting_vote is not None

    def leave(self) -> bool:
        """Prepare a parting vote if this stopping leader has ZooKeeper followers; return whether one is needed."""
        linked_voters = self.mesh.linked().intersection(self._election.others)
        if self._election.state is PeerState.LEADING and any(map(self.mesh.dialects.speaks_java, linked_voters)):
            self._parting_vote = PartingVote(linked_voters, self._election.config_text)
        return self.leaves

    async def wait_parting_vote(self) -> None:
        """Wait until the parting vote is sent or times out. The leader role must have ended."""
        parting_vote = self._parting_vote
        await trio.lowlevel.checkpoint()
        if parting_vote is None:
            return
        with trio.move_on_after(PARTING_VOTE_TIMEOUT_S):
            while not parting_vote.sent:
                self._wakeup = trio.Event()
                await self._wakeup.wait()
            await trio.sleep(PARTING_VOTE_LINGER_S)

    @contextmanager
    def watching_voters(self, callback: Callable[[int], None]) -> Iterator[None]:
        """Within this block, call ``callback`` with each LOOKING voter while this peer leads (rule Q, §7.1)."""
        self._on_voter_looking = callback
        try:
            yield
        finally:
            self._on_voter_looking = None

    def _restart_round(self) -> None:
        """Abort the current round, if any, because it uses an outdated configuration."""
        self._restart = True
        self._wakeup.set()

    def set_configs(
        self,
        committed: QuorumConfig,
        last_seen: QuorumConfig,
        former: Sequence[QuorumConfig] = (),
        *,
        restored: RestoredData | None = None,
    ) -> None:
        """Set the configurations that define the election's quorums, and the restore that its votes report."""
        self._election.set_configs(committed, last_seen, former)
        self._election.restored = restored

    def designated(self, leader: int, *, zxid: int, peer_epoch: int) -> tuple[PeerState, Vote]:
        """Accept a designated ``leader`` without an election, notify the other peers, and return the role and vote."""
        self._handovers.append(trio.current_time())
        state, vote = self._election.designated(leader, zxid, peer_epoch)
        self._perform(self._election.broadcast_vote())
        return state, vote

    def end_role(self) -> None:
        """Stop answering LOOKING peers until the next role or round begins."""
        self._election.end_role()

    def lose_quorum(self) -> None:
        """Record that this leader lost its quorum, so that the next round starts in strict mode."""
        self._lost_quorum = True

    def set_followers(self, sids: Iterable[int]) -> None:
        """Record this leader's followers, including itself, for LOOKING peers that cannot reach any of them."""
        self._election.set_followers(sids)

    def dial_members(self) -> None:
        """Dial every member that has no link."""
        self.mesh.connect_all()

    def set_peer_epoch(self, epoch: int) -> None:
        """Put the established epoch into the vote that LOOKING peers receive."""
        self._election.set_peer_epoch(epoch)
        self._perform(self._election.broadcast_vote())

    def _link_up(self, sid: int) -> None:
        # A probe that failed before this link existed says nothing about it.
        self._excused.add(sid)
        self._clear_unreached(sid)
        effects = self._election.link_up(sid)
        if self._parting_vote is None:
            self.mesh.discard(sid)
            self._perform(effects)

    def _link_down(self, sid: int) -> None:
        self._second_leaders.forget(sid)
        self._perform(self._election.link_down(sid))

    async def _wait_for_timer(self) -> None:
        """Wait until the timer expires or is reset, or the round ends."""
        self._wakeup = trio.Event()
        with trio.move_on_at(self._due):
            await self._wakeup.wait()
        if self._wakeup.is_set():
            return  # The old timer is void, even if it expired at the same moment.
        if self._settling:
            self._perform(self._election.on_settle_timeout())
        else:
            self._perform(self._election.on_timeout(self.mesh.any_queue_idle()))

    def _set_timer(self, ms: int, *, settling: bool) -> None:
        self._due = trio.current_time() + ms / 1000
        self._settling = settling
        self._wakeup.set()

    def _add_grace(self, note: Notification) -> Notification:
        """Add this peer's session grace to ``note``, for a winner that has not left the silent leader itself."""
        grace_ms = self._silence.own_grace_ms(trio.current_time()) if self._silence else 0
        if not grace_ms or note.connectivity is None:
            return note
        return msgspec.structs.replace(note, connectivity=msgspec.structs.replace(note.connectivity, grace_ms=grace_ms))

    def _perform(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(sid, note):
                    self.mesh.send(sid, self._add_grace(note))
                case SendAll(sids, note):
                    for sid in sids:
                        self.mesh.send(sid, self._add_grace(note))
                case SendAgain(sids, note):
                    for sid in sids:
                        self.mesh.resend(sid, self._add_grace(note))
                case ConnectAll():
                    self.mesh.connect_all()
                case Wait(ms):
                    self._set_timer(ms, settling=False)
                case Settle(ms):
                    self._set_timer(ms, settling=True)
                case Done():
                    self._done = effect
                    self._wakeup.set()
                case SendHistory() | FetchHistory():
                    self._exchange = effect
                    self._wakeup.set()
                case AskOracle():
                    self._oracle_query_due = True
                    self._wakeup.set()
                case ReportLooking(sid):
                    if self._on_voter_looking is not None:
                        self._on_voter_looking(sid)
                        if self._election.state is PeerState.LOOKING:
                            return  # The leader has stepped down, and must not answer that it leads.
                case NewerConfigSeen():
                    if self._on_config is not None and self._on_config(effect):
                        self._restart_round()
                case ServerListSeen(text):
                    if self._on_server_list is not None and self._on_server_list(text):
                        self._restart_round()
                case Observe(event):
                    self._events.emit(event)


class HistoryExchange(Exception):
    """Ends an election round without a leader, because two voters have to transfer a history first."""

    def __init__(self, step: SendHistory | FetchHistory) -> None:
        super().__init__(step)
        self.step = step
