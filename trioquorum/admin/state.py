"""What is known of the peer at this moment, gathered from its events, its membership and its database."""

import math
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import msgspec
import trio

from trioquorum import events as kinds
from trioquorum.admin import feed
from trioquorum.admin.feed import (
    FEED_VERSION,
    NOBODY,
    ClientInfo,
    Clients,
    EventFrame,
    Hub,
    LearnerInfo,
    LinkInfo,
    MemberInfo,
    Problem,
    Sample,
    Snapshot,
    TaskInfo,
    VoteInfo,
    encode,
)
from trioquorum.client.words import four_letter_word, read_srvr
from trioquorum.config import PeerSpec, ServerConfig
from trioquorum.events import Committed, Event, MemberSeen, Proposed
from trioquorum.metrics import Summary
from trioquorum.peer.members import Members
from trioquorum.pipeline.stats import ServerStats
from trioquorum.process.running import BUILD
from trioquorum.server.admission import ClientSide
from trioquorum.server.words import metrics, names_clients
from trioquorum.storage.database import Database
from trioquorum.transport import WILDCARD_HOSTS, Address
from trioquorum.wire.zxid import counter_of, epoch_of
from trioquorum.zab.quorum import Member, QuorumConfig

LINKS_MAX: Final = 2048
"""Links that are remembered: as many as an ensemble can have, with room."""

COUNT_S: Final = 1.0
COUNT_SHARE: Final = 200
"""Watches are counted by walking over them: at most so often, and so that it takes no more than 1/200 of the time."""


class PeerState:
    """The peer as its events tell. ``read`` is the reader to subscribe, which is cheap and never raises.

    ``members``, ``database`` and ``clients`` are handed over once they are there; before, and in what needs them, all
    is 0 or none.
    """

    def __init__(self, config: ServerConfig, clock: Callable[[], float], wall_ms: Callable[[], int]) -> None:
        self.members: Members | None = None
        self.database: Database | None = None
        self.clients: ClientSide | None = None
        self.role = "starting"
        self.phase = ""
        self.serving = False
        self.reason = ""
        self.since_wall_ms = wall_ms()
        self.leader = self.master = NOBODY
        self.round = 0
        self.vote: VoteInfo | None = None
        self.last_snapshot = (0, 0)
        """The zxid of the newest snapshot, and when it was taken or found, in milliseconds since 1970."""
        self.certificates: dict[str, float] = {}
        """To whom this server shows one → when it expires, in seconds since 1970."""
        self._config = config
        self._clock = clock
        self._wall_ms = wall_ms
        self._epoch = 0
        self._links: dict[tuple[str, int], LinkInfo] = {}
        self._learners: dict[int, LearnerInfo] = {}
        self._watches = 0
        self._count_at = -1.0

    def read(self, event: Event) -> None:
        """Take in one event."""
        take = _READERS.get(type(event))
        if take is not None:
            take(self, event)

    async def numbers(self) -> dict[str, object]:
        """The numbers of ``mntr``; of a peer that does not serve, those that are known."""
        await trio.lowlevel.checkpoint()
        if self.clients is None:
            return {}
        work = metrics(self.clients, self.clients.service, self.database)
        while True:
            try:
                next(work)
            except StopIteration as end:
                found: dict[str, object] = end.value
                return found
            await trio.lowlevel.checkpoint()

    # What events say

    def _state_changed(self, event: kinds.StateChanged) -> None:
        self.role, self.reason, self.since_wall_ms = event.new, event.reason, self._wall_ms()
        self.serving, self.phase = event.new == "standalone", ""
        self._learners.clear()
        if event.new == "looking":
            self.leader = self.master = NOBODY
            self.phase = "election"

    def _certificate_used(self, event: kinds.CertificateUsed) -> None:
        self.certificates[event.shown_to] = datetime.fromisoformat(event.ends).timestamp()

    def _phase_changed(self, event: kinds.PhaseChanged) -> None:
        self.phase, self._epoch = event.phase, event.epoch

    def _voted(self, event: kinds.RoundStarted | kinds.VoteChanged) -> None:
        self.round = event.round
        self.vote = VoteInfo(round=event.round, leader=event.leader, zxid=event.zxid, peer_epoch=event.peer_epoch)

    def _elected(self, event: kinds.Elected) -> None:
        self.leader = event.leader

    def _established(self, event: kinds.Established) -> None:
        self.serving, self._epoch, self.leader = True, event.epoch, event.leader
        self.master = NOBODY if event.role == "leader" else event.leader if event.master == NOBODY else event.master

    def _link_up(self, event: kinds.LinkUp) -> None:
        if len(self._links) < LINKS_MAX:
            self._links[event.kind, event.peer] = LinkInfo(kind=event.kind, peer=event.peer, address=event.address)

    def _link_down(self, event: kinds.LinkDown) -> None:
        self._links.pop((event.kind, event.peer), None)

    def _syncing(self, event: kinds.LearnerSyncing) -> None:
        self._learners[event.learner] = LearnerInfo(id=event.learner, observer=False, mode=event.mode, synced=False)

    def _synced(self, event: kinds.LearnerSynced) -> None:
        known = self._learners.get(event.learner)
        mode = "" if known is None else known.mode
        self._learners[event.learner] = LearnerInfo(id=event.learner, observer=event.observer, mode=mode, synced=True)

    def _learner_left(self, event: kinds.LearnerLeft) -> None:
        self._learners.pop(event.learner, None)

    def _stopped(self, event: kinds.PeerStopped) -> None:
        del event
        self.role, self.serving, self.phase = "stopped", False, ""

    def _snapshot_taken(self, event: kinds.SnapshotTaken) -> None:
        self.last_snapshot = event.zxid, self._wall_ms()

    def _loaded(self, event: kinds.DatabaseLoaded) -> None:
        self.last_snapshot = event.snapshot_zxid, self._wall_ms()

    # What can be asked

    @property
    def peer(self) -> int:
        """Its number."""
        return self._config.my_id

    @property
    def zxid(self) -> int:
        """The last transaction that is applied."""
        return 0 if self.database is None else self.database.last_zxid

    @property
    def epoch(self) -> int:
        """The established epoch, or the newest one that is known."""
        return max(self._epoch, epoch_of(self.zxid))

    @property
    def sessions(self) -> int:
        """Sessions that all peers know of."""
        return 0 if self.database is None else len(self.database.tree.sessions)

    @property
    def znodes(self) -> int:
        """Nodes of the tree, ZooKeeper's own included."""
        return 0 if self.database is None else len(self.database.tree.nodes)

    @property
    def data_bytes(self) -> int:
        """What all paths and data come to."""
        return 0 if self.database is None else self.database.tree.data_bytes

    def watches(self) -> int:
        """How many watches there are, or were when they were counted last."""
        began = self._clock()
        if self.database is not None and began >= self._count_at:
            tables = self.database.tree.watches
            self._watches = tables.count
            took = self._clock() - began
            self._count_at = began + max(COUNT_S, COUNT_SHARE * took)
        return self._watches

    def member_infos(self) -> list[MemberInfo]:
        """The configuration in force; before it is loaded, that of the file."""
        return member_infos(self.configuration().members.values(), self._config.peers)

    def configuration(self) -> QuorumConfig:
        """The configuration in force; before it is loaded, that of the file."""
        return self._config.quorum_config() if self.members is None else self.members.committed

    def learners(self) -> list[LearnerInfo]:
        """Those that this peer feeds."""
        return list(self._learners.values())

    def snapshot(
        self,
        *,
        mono_us: int,
        started_wall_ms: int,
        seqs: tuple[int, int],
        dropped: int,
        tasks: TaskInfo | None,
        past: bool = False,
    ) -> Snapshot:
        """All of it; ``seqs`` are the oldest event that is kept and the next one."""
        config = self.configuration()
        pending = self.members is not None and self.members.pending
        return Snapshot(
            feed=FEED_VERSION,
            server=BUILD,
            peer=self._config.my_id,
            wall_ms=self._wall_ms(),
            mono_us=mono_us,
            started_wall_ms=started_wall_ms,
            role=self.role,
            phase=self.phase,
            serving=self.serving,
            since_wall_ms=self.since_wall_ms,
            reason=self.reason,
            leader=self.leader,
            master=self.master,
            epoch=self.epoch,
            zxid=self.zxid,
            round=self.round,
            vote=self.vote,
            members=self.member_infos(),
            config_version=config.version,
            pending_version=self.members.last_seen.version if pending and self.members is not None else None,
            links=list(self._links.values()),
            learners=self.learners(),
            sessions=self.sessions,
            watches=self.watches(),
            znodes=self.znodes,
            data_bytes=self.data_bytes,
            tasks=tasks,
            oldest_seq=seqs[0],
            next_seq=seqs[1],
            dropped=dropped,
            controls=False,
            past=past,
        )


def member_infos(members: Iterable[Member], specs: tuple[PeerSpec, ...]) -> list[MemberInfo]:
    """Members as the feed has them; the addresses of their admin ports are only in the file, ``specs``."""
    admins = {spec.id: spec.admin for spec in specs}

    def told(member: Member) -> MemberInfo:
        return MemberInfo(
            id=member.id,
            role=member.role,
            weight=member.weight,
            group=member.group,
            quorum=member.quorum,
            election=member.election,
            client=member.client,
            admin=admins.get(member.id),
        )

    return [told(member) for member in members]


_READERS: Final[dict[type[Event], Callable[[PeerState, Any], None]]] = {
    kinds.StateChanged: PeerState._state_changed,
    kinds.CertificateUsed: PeerState._certificate_used,
    kinds.PhaseChanged: PeerState._phase_changed,
    kinds.RoundStarted: PeerState._voted,
    kinds.VoteChanged: PeerState._voted,
    kinds.Elected: PeerState._elected,
    kinds.Established: PeerState._established,
    kinds.LinkUp: PeerState._link_up,
    kinds.LinkDown: PeerState._link_down,
    kinds.LearnerSyncing: PeerState._syncing,
    kinds.LearnerSynced: PeerState._synced,
    kinds.LearnerLeft: PeerState._learner_left,
    kinds.PeerStopped: PeerState._stopped,
    kinds.SnapshotTaken: PeerState._snapshot_taken,
    kinds.DatabaseLoaded: PeerState._loaded,
}


# Who is connected to a peer, and which znodes go with each session: what the page shows of clients.

CLIENTS_MAX: Final = 500
PATHS_MAX: Final = 20
"""Of one client."""

PATH_BYTES_MAX: Final = 100 << 10
"""Of all together."""

NOT_NAMED: Final = (
    "clients are named on the server's own machine, to who has the token, or where four_letter_words "
    "(4lw.commands.whitelist) is set"
)


def clients_of(shared: ClientSide | None, ip: str) -> Clients | Problem:
    """What a page at ``ip`` is told, by the rule for ``cons``; with a token ``ip`` is empty."""
    if shared is None or shared.service is None:
        return Clients(clients=[], left_out=0)
    if not names_clients(shared.config, ip):
        return Problem(what="clients", reason=NOT_NAMED)
    owned, room = shared.service.tree.ephemerals, PATH_BYTES_MAX
    found = [client for client in shared.clients() if client.session and not client.closing]
    told = []
    for client in found[:CLIENTS_MAX]:
        paths = owned.get(client.session, ())
        shown = sorted(paths)[:PATHS_MAX] if len(paths) <= PATHS_MAX else []
        room -= sum(map(len, shown))
        told.append(
            ClientInfo(
                session=client.session,
                address=client.address,
                timeout_ms=client.timeout_ms,
                requests=client.traffic.received,
                ephemerals=len(paths),
                paths=shown if room > 0 else [],
            )
        )
    return Clients(clients=told, left_out=len(found) - len(told))


# The events of elections, in a file next to the peer's data: it outlives the process, however that ends.
#
# One JSON object a line, the oldest first. While a peer lives it touches the file every few seconds, so the file's
# time tells when a life that was cut off ended, also where no other peer was there to notice. Nothing depends on this
# file: it may be read, cut and removed at any time, is never flushed by force, and when it cannot be written the peer
# goes on.

PAST_FILE: Final = "elections.jsonl"
"""Its name in the data directory of a peer."""

UNNUMBERED: Final = -1
WAITING_MAX: Final = 4096
"""Events that wait to be written; with more the oldest are left out."""

FRAME_EVENTS: Final = 1000
"""Events of one frame of an answer."""

ALIVE_S: Final = 5.0
"""How often a peer shows that it lives. The page allows for as much (`model/log.js`)."""

ALIVE: Final = "was_alive"
"""The last thing that is known of a life, as if it were an event of its peer."""

TOGETHER_S: Final = 0.05
"""Events closer than this are written together."""


class Line(msgspec.Struct, frozen=True):
    """An event of ``trioquorum/events.py`` as a map, and when it was by the peer's own clock."""

    wall_ms: int
    fact: Any


_lines: Final = msgspec.json.Decoder(Line)


def read_past(file: Path, bytes_max: int, before_ms: float = math.inf) -> list[EventFrame]:
    """The events at the end of a file that are older than ``before_ms``, as far as they are whole; none without a file.

    Without ``before_ms`` the peer has ended, and the last thing that is known is until when it lived.
    """
    try:
        with file.open("rb") as opened:
            touched_ms = int(os.fstat(opened.fileno()).st_mtime * 1000)
            size = opened.seek(0, os.SEEK_END)
            opened.seek(max(0, size - bytes_max))
            data = opened.read(bytes_max)
    except OSError:
        return []
    lines = [line for line in _whole(data.split(b"\n")) if line.wall_ms < before_ms]
    if before_ms == math.inf:
        lines.append(Line(touched_ms, {"event": ALIVE}))
    return [EventFrame(seq=UNNUMBERED, wall_ms=line.wall_ms, mono_us=0, fact=line.fact) for line in lines]


def _touched_ms(file: Path) -> int | None:
    """When somebody wrote to a file last; ``None`` without one."""
    try:
        return int(file.stat().st_mtime * 1000)
    except OSError:
        return None


def _whole(texts: list[bytes]) -> Iterator[Line]:
    for text in texts:
        try:
            yield _lines.decode(text)
        except (msgspec.DecodeError, UnicodeDecodeError):
            continue  # Cut at the beginning by us, at the end by a crash, or changed by hand.


def past_frames(peer: int, events: Sequence[EventFrame]) -> Iterator[bytes]:
    """Encoded ``feed.Past`` frames of these events; one without any when there are none."""
    for at in range(0, max(1, len(events)), FRAME_EVENTS):
        part = events[at : at + FRAME_EVENTS]
        yield encode(feed.Past(peer=peer, events=list(part), last=at + FRAME_EVENTS >= len(events)))


class EventFile:
    """A file of events that outlives the process: ``before`` has those of earlier starts, ``add`` writes new ones."""

    def __init__(self, file: Path, bytes_max: int, began_ms: int, *, shows_life: bool = False) -> None:
        """This life began at ``began_ms``. With ``shows_life`` the file also shows when each process ended."""
        self.known = file.is_file()
        """Whether there are events from before this start."""
        self._file = file
        self._bytes_max = bytes_max
        self._began_ms = began_ms
        self._waiting: deque[bytes] = deque(maxlen=WAITING_MAX)
        self._filled = trio.Event()
        self._shows_life = shows_life
        if shows_life and (seen_ms := _touched_ms(file)) is not None:
            self.add(seen_ms, {"event": ALIVE})

    async def before(self) -> list[EventFrame]:
        """The events from before this start, oldest first."""
        return await trio.to_thread.run_sync(read_past, self._file, self._bytes_max, self._began_ms)

    def add(self, wall_ms: int, fact: object) -> None:
        """Keep one more event, or the like of one. Never waits."""
        self._waiting.append(msgspec.json.encode(Line(wall_ms, fact)) + b"\n")
        self._filled.set()

    async def run(self) -> None:
        """Write until cancelled, and then what is left."""
        try:
            while True:
                with trio.move_on_after(ALIVE_S if self._shows_life else math.inf):
                    await self._filled.wait()
                    await trio.sleep(TOGETHER_S)
                self._filled = trio.Event()
                # A disk that stands still must not hold the peer.
                await trio.to_thread.run_sync(self._write, self._pop_lines())
        finally:
            if self._waiting:
                self._write(self._pop_lines())

    def _pop_lines(self) -> bytes:
        data = b"".join(self._waiting)
        self._waiting.clear()
        return data

    def _write(self, data: bytes) -> None:
        try:
            if not data:
                os.utime(self._file)
                return
            with self._file.open("ab") as opened:
                opened.write(data)
                size = opened.tell()
            if size > 2 * self._bytes_max:
                self._cut()
        except OSError:
            return  # The past is a help, and no reason to disturb a peer.

    def _cut(self) -> None:
        """Leave the newest half."""
        with self._file.open("rb") as opened:
            opened.seek(-self._bytes_max, os.SEEK_END)
            kept = opened.read().partition(b"\n")[2]
        fresh = self._file.with_suffix(".new")
        fresh.write_bytes(kept)
        fresh.replace(self._file)


# The nursery tree, from Trio's own introspection.

ROOT: Final[ContextVar[trio.lowlevel.Task | None]] = ContextVar("ROOT", default=None)
"""What all tasks of a peer are below that shares its process with others; inherited from task to task."""


def task_tree(tasks_max: int, depth_max: int) -> TaskInfo | None:
    """Every task below ``ROOT``, else below Trio's own root, at most ``tasks_max`` and none deeper than ``depth_max``.

    ``None`` outside of a Trio program.
    """
    root = ROOT.get() or trio.lowlevel.current_root_task()
    if root is None:
        return None
    return _Walk(tasks_max).task(root, depth_max)


class _Walk:
    def __init__(self, tasks_max: int) -> None:
        self._left = tasks_max

    def task(self, task: trio.lowlevel.Task, depth_left: int) -> TaskInfo:
        self._left -= 1
        left_out = 0
        nurseries: list[list[TaskInfo]] = []
        for nursery in task.child_nurseries:
            told: list[TaskInfo] = []
            for child in sorted(nursery.child_tasks, key=lambda child: child.name):
                if self._left <= 0 or depth_left <= 1:
                    left_out += 1
                else:
                    told.append(self.task(child, depth_left - 1))
            nurseries.append(told)
        return TaskInfo(name=task.name, nurseries=nurseries, left_out=left_out)


# Members that have no admin port which is known here, such as ZooKeeper's own servers: asked at their client port.

ASK_S: Final = 2.0


class MemberProbe:
    """Tells the feed of them while a page is open; ``emit`` takes what changed."""

    def __init__(self, hub: Hub, state: PeerState, emit: Callable[[Event], object]) -> None:
        self._hub = hub
        self._state = state
        self._emit = emit
        self._seen: dict[int, MemberSeen] = {}

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            await trio.sleep(ASK_S)
            await self.probe()

    async def probe(self) -> None:
        """Ask all of them once, if anybody wants to know."""
        async with trio.open_nursery() as nursery:
            if not self._hub.pages:
                self._seen.clear()
                return
            members = self._state.member_infos()
            own = next((member.client for member in members if member.id == self._state.peer), None)
            for member in members:
                if member.admin is None and member.id != self._state.peer and member.client is not None:
                    client = Address.parse(member.client)
                    # Several may have one address on loopback, each with a proxy in front: here it is this peer's.
                    if client.host in WILDCARD_HOSTS or member.client != own:
                        nursery.start_soon(self._ask, member, client)

    async def _ask(self, member: MemberInfo, client: Address) -> None:
        await trio.lowlevel.checkpoint()
        if client.scheme != "tcp":
            return
        host = Address.parse(member.quorum).host if client.host in WILDCARD_HOSTS else client.host
        seen = self._read(member.id, await four_letter_word(host, client.port, "srvr", timeout_s=ASK_S) or "")
        if self._seen.get(member.id) != seen:
            self._seen[member.id] = seen
            self._emit(seen)

    def _read(self, member: int, srvr: str) -> MemberSeen:
        said = read_srvr(srvr)
        leads = member if said.role == "leader" else NOBODY
        same_epoch = said.role and self._state.serving and epoch_of(said.zxid) == self._state.epoch
        leader = self._state.leader if same_epoch and leads == NOBODY else leads
        return MemberSeen(member=member, runs=said.program, role=said.role, leader=leader, zxid=said.zxid)


# Numbers about the last moment: once a second, so that there is a past to look at; more often while a page is open.

PROBES: Final = 5
"""Naps in the time of a sample; each measures how late the event loop wakes us."""

MS_PER_S: Final = 1000
BATCHES_MAX: Final = 10_000
"""Batches of proposals that are not committed yet; with more the oldest are not timed."""

BUSY_TXNS: Final = 2000
"""Transactions of a sample. With more, and no page open, commits are timed in one nap only: that costs them time."""

LATENCIES_MAX: Final = 4096
"""Batches whose latency counts in one sample."""


class CommitTimer:
    """From proposal to commit, on a leader. ``read`` is the reader to subscribe while a page is open."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._proposed: deque[tuple[int, int, float]] = deque(maxlen=BATCHES_MAX)
        self._latencies: deque[tuple[float, int]] = deque(maxlen=LATENCIES_MAX)

    def read(self, event: Event) -> None:
        """Take in one event."""
        if isinstance(event, Proposed):
            self._proposed.append((event.first_zxid, event.last_zxid, self._clock()))
        elif isinstance(event, Committed) and self._proposed:
            self._commit(event.zxid)

    def _commit(self, zxid: int) -> None:
        now = self._clock()
        proposed = self._proposed
        while proposed and proposed[0][0] <= zxid:
            first, last, at = proposed.popleft()
            self._latencies.append(((now - at) * MS_PER_S, min(last, zxid) - first + 1))
            if last > zxid:
                proposed.appendleft((zxid + 1, last, at))
                return

    def pop_percentiles(self) -> tuple[float | None, float | None]:
        """The median and the 99th percentile, in milliseconds, of what was committed since the last time."""
        latencies = sorted(self._latencies)
        self._latencies.clear()
        return percentile(latencies, 0.5), percentile(latencies, 0.99)


def percentile(latencies: list[tuple[float, int]], share: float) -> float | None:
    """What ``share`` of the transactions in sorted (latency, how many) took at most."""
    total = sum(count for _, count in latencies)
    left = math.ceil(total * share)
    for latency, count in latencies:
        left -= count
        if left <= 0:
            return round(latency, 3)
    return None


class Sampler:
    """The sampling of one peer."""

    def __init__(self, hub: Hub, state: PeerState, subscribe: Callable[[Callable[[Event], None]], Callable[[], None]]):
        """``subscribe`` adds a reader of the peer's events and returns how to remove it."""
        self._hub = hub
        self._state = state
        self._subscribe = subscribe
        self._zxid = 0
        self._flushes = Summary()
        self._timer = CommitTimer(trio.current_time)
        self._unsubscribe: Callable[[], None] | None = None

    async def run(self) -> None:
        """Sample until cancelled."""
        self._zxid, self._flushes = self._state.zxid, self._flushes_now()
        busy = False
        try:
            while True:
                began = trio.current_time()
                self._time_commits(on=True)
                lag_s = await self._nap(sparing=busy and not self._hub.pages)
                sample = self._sample(trio.current_time() - began, lag_s)
                busy = sample.txns > BUSY_TXNS
                self._hub.add_sample(sample)
        finally:
            self._time_commits(on=False)

    def _time_commits(self, *, on: bool) -> None:
        if on and self._unsubscribe is None:
            self._timer = CommitTimer(trio.current_time)
            self._unsubscribe = self._subscribe(self._timer.read)
        elif not on and self._unsubscribe is not None:
            self._unsubscribe()
            self._unsubscribe = None

    async def _nap(self, *, sparing: bool) -> float:
        """Sleep for the time of one sample; how late we were woken at worst, in seconds."""
        limits, pages = self._hub.limits, self._hub.pages
        # Every page costs a message a sample, so many pages get fewer.
        period_s = limits.sample_s * math.ceil(pages / limits.pages_per_sample) if pages else limits.unwatched_sample_s
        worst_s = 0.0
        await trio.lowlevel.checkpoint()
        for _ in range(PROBES):
            due = trio.current_time() + period_s / PROBES
            await trio.sleep_until(due)
            worst_s = max(worst_s, trio.current_time() - due)
            if sparing:
                self._time_commits(on=False)
        return worst_s

    def _flushes_now(self) -> Summary:
        database = self._state.database
        if database is None:
            return Summary()
        flushes = database.log.flushes
        return Summary(count=flushes.count, sum=flushes.sum)

    def _sample(self, period_s: float, lag_s: float) -> Sample:
        state = self._state
        zxid, before = state.zxid, self._zxid
        self._zxid = zxid
        p50, p99 = self._timer.pop_percentiles()
        fsyncs, fsync_ms, fsync_ms_last = self._fsyncs()
        database = state.database
        logged, flushed = (0, 0) if database is None else (database.last_logged, database.log.last_flushed)
        stats = ServerStats() if state.clients is None else state.clients.stats
        return Sample(
            wall_ms=self._hub.wall_ms(),
            mono_us=self._hub.mono_us(),
            period_ms=max(1, round(period_s * MS_PER_S)),
            role=state.role,
            leader=state.leader,
            epoch=state.epoch,
            zxid=zxid,
            txns=_between(before, zxid),
            commit_ms_p50=p50,
            commit_ms_p99=p99,
            fsyncs=fsyncs,
            fsync_ms=fsync_ms,
            fsync_ms_last=fsync_ms_last,
            unflushed_txns=_between(flushed, logged),
            unapplied_txns=_between(zxid, logged),
            sessions=state.sessions,
            watches=state.watches(),
            znodes=state.znodes,
            data_bytes=state.data_bytes,
            loop_lag_ms=round(lag_s * MS_PER_S, 3),
            pages=self._hub.pages,
            pending_flush_ms=0 if database is None else database.log.pending_ms,
            unreached=stats.unreached,
            slow=tuple(sorted(stats.slow_links)),
            slow_link_ms=max(stats.slow_links.values(), default=0),
        )

    def _fsyncs(self) -> tuple[int, float | None, float | None]:
        """How many flushes since the last sample, their mean and the last one, in milliseconds."""
        before, now = self._flushes, self._flushes_now()
        self._flushes = now
        count = now.count - before.count
        if count <= 0 or self._state.database is None:
            return 0, None, None
        last = self._state.database.log.flushes.last
        return count, round(max(0.0, now.sum - before.sum) / count, 3), round(last, 3)


def _between(before: int, after: int) -> int:
    """How many transactions lie between two zxids; of an epoch that began meanwhile, those of the new one."""
    if after <= before:
        return 0
    return after - before if epoch_of(after) == epoch_of(before) else counter_of(after)
