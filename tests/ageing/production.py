"""Three servers that are set up and operated as ``production.md`` recommends, for three days of virtual time.

The servers have the default timeouts. The load of one write in two minutes stands for 2,000 times as much, so the two
limits that count data are divided by that factor: ``snap_count`` and ``scrub_bytes_per_s``.

A short run has shorter hours. It makes the same writes, backups and leader changes, but sends fewer heartbeats and link
probes, so its ``history_hours`` and its store of election events shrink in proportion.

The leader changes are handovers, stops, kills, and one leader that falls silent. The history of one server outgrows its
disk on the second day, and other files take the space of the other disks at the end.
"""

import math
from bisect import bisect_right
from collections import Counter, deque
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import count, cycle

import trio

from tests.ageing import objects
from tests.server.admin.in_memory import AdminPorts, back_up
from trioquorum.client import ConnectionLoss
from trioquorum.client.recipes import Lock
from trioquorum.config import Settings
from trioquorum.events import ConnectionsKept, DataQuarantined, HistoryShortened
from trioquorum.limits import Limits
from trioquorum.server.admin.event_broadcaster import ELECTION_EVENTS
from trioquorum.server.admin.settings import AdminLimits
from trioquorum.server.peer.upkeep.snapshot_scheduler import SNAP_COUNT
from trioquorum.testing import open_ensemble, seeded
from trioquorum.testing.peer import WALL_CLOCK_START_MS
from trioquorum.tools.monitor.explaining import select_recent, summary
from trioquorum_transports.memory import MemoryNetwork

HISTORY_HOURS = 48
LOAD_DIVISOR = 2000
LIMITS = Limits(
    memory_bytes_max=1_500_000_000,
    snap_count=SNAP_COUNT // LOAD_DIVISOR,
    scrub_bytes_per_s=Limits().scrub_bytes_per_s // LOAD_DIVISOR,
)
PATH = "/config"
VALUE = bytes(200)
FLUSH_S = 0.002
SETTLE_S = 5.0
SCRAPE_S_MIN = 120
PAUSE_S_MAX = 1.0
"""``failover.md`` promises that writes pause for well under a second."""
SILENT_PAUSE_S_MAX = 3.5
"""After a leader has fallen silent, ``failover.md`` promises a pause of about three seconds."""
PAUSE_MARGIN_S = 0.25
"""The time by which a pause may exceed that of the fresh ensemble; the order of the votes varies."""
CENSUS_HOURS = (11, 16, 21, 26)
"""Within the long term. The cache of recent transactions is full before the last two."""
SMALL_DISK_PEER = 3
"""The server whose disk is too small for ``HISTORY_HOURS``."""
ALARMING_SERIES = ("trioquorum_refusing", "trioquorum_voter_unreached", "trioquorum_slow_link_ms", "snap_count")


class ProductionEnsemble:
    """Operates an ensemble, and checks every leader change. An hour of its schedule lasts ``hour_s`` seconds.

    ``undo_queries`` collects what ``undo`` must find, because its reader needs real files and threads.
    """

    def __init__(self, ensemble, hour_s):
        self.ensemble, self.hour_s = ensemble, hour_s
        election_events_max = round(AdminLimits().election_events_max * hour_s / 3600)
        self.ports = AdminPorts(ensemble, AdminLimits(election_events_max=election_events_max))
        self.undo_queries = []
        self.counts = Counter()
        self._reach_hours = dict.fromkeys(ensemble.peers, HISTORY_HOURS)
        self._shortened = Counter()  # by peer, the warnings about a shorter history since its start
        self._writes = []  # the time and the znode version of each acknowledged write
        self._last_zxid = 0
        self._warnings = []
        self._closed = {}  # by peer, the connections that it has closed at the current leader change
        self._fresh = {}  # the first measurement of each kind
        self._snapshots_due = Counter()  # by leader, the learners that can only be synchronized by a snapshot
        self._small_disk_bytes = 0
        self._explained = None
        self._is_operating = False  # A server that is down may be reported as unreached.
        ensemble.subscribe(self._read)

    def _read(self, peer, event):
        self.counts[type(event).__name__] += 1
        if isinstance(event, HistoryShortened) and self._reach_hours[peer] < HISTORY_HOURS:
            self._shortened[peer] += 1
        elif event.level in ("warning", "error"):
            self._warnings.append((peer, event))
        elif isinstance(event, ConnectionsKept) and event.closed:
            self._closed[peer] = event.closed

    async def live(self):
        """Run the schedule of three days. One client holds a lock throughout, and is cancelled if it loses it."""
        await self.ensemble.start()
        await self.ensemble.wait_serving()
        opened = self.ensemble.client(session_timeout_ms=40_000)  # Fewer heartbeats make the run cheaper.
        async with opened as client, Lock(client, "/locks/always"), trio.open_nursery() as nursery:
            await client.create(PATH)
            await self._write(client)
            nursery.start_soon(self._repeat, self.hour_s / 30, partial(self._write, client))
            nursery.start_soon(self._repeat, max(self.hour_s / 4, SCRAPE_S_MIN), self._scrape)
            nursery.start_soon(self._repeat, self.hour_s, self._back_up)
            procedures = (self._restart_all, self._drill, self._kill_leader)
            for procedure in procedures:
                await self._perform(procedure)
            await self._sit_out_long_term()
            self._limit_small_disk()
            schedule = {65: self._silence_leader, **dict(zip(range(27, 68, 4), cycle(reversed(procedures))))}
            for hour, procedure in sorted(schedule.items()):
                await self._wait_until_hour(hour)
                await self._perform(procedure)
            await self._fill_disks()
            await self._wait_until_hour(72)
            await self._perform(self._drill)
            nursery.cancel_scope.cancel()

    async def _wait_until_hour(self, hour):
        await trio.sleep_until(hour * self.hour_s)

    # Recurring jobs

    async def _repeat(self, interval_s, job):
        for _ in count():
            await trio.sleep(interval_s)
            await job()

    async def _write(self, client):
        with suppress(ConnectionLoss):
            stat = await client.set(PATH, VALUE)
            self._writes.append((stat.mtime, stat.version))
            self._last_zxid = stat.mzxid

    async def _scrape(self):
        for peer in self.ensemble.peers:
            if self.ensemble.peers[peer].established:
                series = await self.ports.scrape(peer)
                series["snap_count"] = max(0, series["snap_count"] - self._snapshots_due[peer])
                alarms = {name: value for name, value in series.items() if value and name.startswith(ALARMING_SERIES)}
                assert self._is_operating or not alarms, f"peer {peer} reports {alarms}"

    async def _back_up(self):
        zxid = self._last_zxid
        self.counts["backups"] += 1
        copy = await back_up(self.ensemble, seed=self.counts["backups"])
        assert copy.tree.last_zxid >= zxid

    # Procedures

    async def _perform(self, procedure):
        print(f"hour {trio.current_time() / self.hour_s:.1f}: {procedure.__name__}")
        self._check_report_unchanged()
        self._is_operating = True
        await procedure()
        self._is_operating = False
        await self._scrape()
        self._explained = self._read_report()
        tasks = await self._count_tasks()
        assert tasks <= self._fresh.setdefault("tasks", tasks), "tasks accumulate"

    async def _restart_all(self):
        leader = self.ensemble.leader()
        for peer in sorted(self.ensemble.peers.keys() - {leader}):
            await self._stop(peer)
            await self._start(peer)
        await self._change_leader("stop", partial(self._stop, leader))
        await self._start(leader)

    async def _drill(self):
        for peer in (1, 2, 3, 1):
            if peer != (leader := self.ensemble.leader()):
                await self._change_leader("handover", partial(self.ensemble.peers[leader].leadership.hand_over, peer))
                assert self.ensemble.leader() == peer

    async def _kill_leader(self):
        leader = self.ensemble.leader()
        await self._change_leader("kill", partial(self.ensemble.crash, leader))
        await self._start(leader)

    async def _silence_leader(self):
        """Cut the leader off, so that the followers notice only its silence, and then restart it."""
        leader = self.ensemble.leader()

        async def fall_silent():
            self.ensemble.partition([leader])
            await self.ensemble.wait_until(lambda: self.ensemble.leader() not in (None, leader))
            await self.ensemble.crash(leader)  # An earlier crash would reset its connections.

        await self._change_leader("silence", fall_silent)
        self.ensemble.heal()
        # The old leader may have logged writes that nobody else has. It then quarantines them, and gets a snapshot.
        self._snapshots_due[self.ensemble.leader()] += 1
        await self._start(leader)
        warnings = [(peer, type(event)) for peer, event in self._warnings]
        assert warnings in ([], [(leader, DataQuarantined)]), self._warnings
        self._warnings.clear()
        self.ensemble.peers[leader].disk.quarantine = None  # The operator deletes the uncommitted writes.

    async def _stop(self, peer):
        await self.ensemble.peers[peer].leadership.leave()
        await self.ensemble.stop(peer)

    async def _start(self, peer):
        await trio.sleep(1)
        assert self._shortened.pop(peer, 0) <= 1, "the warning about a shorter history is repeated"
        if peer == SMALL_DISK_PEER and self._small_disk_bytes:  # Each start has a new disk object.
            _limit_history(self.ensemble.peers[peer], self._small_disk_bytes)
        await self.ensemble.start(peer)
        await self.ensemble.wait_serving()
        await trio.sleep(SETTLE_S)

    async def _sit_out_long_term(self):
        """Check that no table grows from each census to the next. A restart or an election would hide that."""
        epoch, censuses = self._read_term().epoch, []
        for hour in CENSUS_HOURS:
            await self._wait_until_hour(hour)
            own = [censuses, self.counts, self._writes]
            tables = {id(it): (it, len(it)) for it in objects.walk(own)[0] if _is_unbounded_table(it)}
            censuses.append({key: tables[key] for key in tables.keys() - set(map(id, own))})
            del tables
            assert await self._count_tasks() <= self._fresh["tasks"], "tasks accumulate"
        self._check_report_unchanged()
        files = max(len(peer.disk.files) for peer in self.ensemble.peers.values())
        for key, (table, _) in censuses[-1].items():
            sizes = [census[key][1] for census in censuses if key in census]
            if len(sizes) == len(censuses) and sizes == sorted(set(sizes)):
                # The history is still growing, and with it the tables that have an entry for each file.
                lists_files = len(table) <= files and all(str(it).startswith(("log.", "snapshot.")) for it in table)
                assert lists_files, f"a table grows: {sizes}, {str(table)[:300]}"
        assert self._read_term().epoch == epoch

    def _limit_small_disk(self):
        """Give one disk a constant size, twice its content of 26 hours. The history may take two thirds of that."""
        peer = self.ensemble.peers[SMALL_DISK_PEER]
        self._reach_hours[peer.id] = HISTORY_HOURS // 2
        self._small_disk_bytes = 2 * peer.disk.used_bytes()
        _limit_history(peer, self._small_disk_bytes)

    async def _fill_disks(self):
        """On the large disks, let other files take the free space, and then a fifth of the space of the history."""
        self._check_no_warnings()
        assert self.counts["HistoryShortened"], "the history must have outgrown the small disk"
        self._reach_hours |= dict.fromkeys(self.ensemble.peers.keys() - {SMALL_DISK_PEER}, HISTORY_HOURS // 3)
        for hour, share in ((68, 1.3), (69, 1.0), (70, 0.8)):
            await self._wait_until_hour(hour)
            for peer in self.ensemble.peers.values():
                stored = self._fresh.setdefault(("stored bytes", peer.id), peer.disk.used_bytes())
                if peer.id != SMALL_DISK_PEER:
                    _limit_history(peer, int(share * stored))
        await self._wait_until_hour(71.9)
        assert self._shortened == dict.fromkeys(self.ensemble.peers, 1), "each server warns once of a shorter history"

    # The promises at a leader change

    async def _change_leader(self, kind, action):
        """Run ``action``, while a client of each follower holds a lock and writes."""
        old, pauses, states = self._read_term(), [], []
        self._check_explain(old)
        self._check_no_warnings()
        self._closed.clear()
        async with AsyncExitStack() as stack:
            clients = []
            for peer in sorted(self.ensemble.peers.keys() - {old.leader}):
                clients.append(await stack.enter_async_context(self.ensemble.client(peer, on_state=states.append)))
                await stack.enter_async_context(Lock(clients[-1], f"/locks/peer{peer}"))
            states.clear()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(action)
                for client in clients:
                    nursery.start_soon(self._measure_pause, client, old.epoch, pauses)
            await trio.sleep(SETTLE_S)
            assert not states, f"the clients of the followers were disconnected: {self._closed}"
        assert self._closed.keys() <= {old.leader}, f"connections were closed: {self._closed}"
        pause_s_max = SILENT_PAUSE_S_MAX if kind == "silence" else PAUSE_S_MAX
        assert max(pauses) < min(self._fresh.setdefault(kind, max(pauses)) + PAUSE_MARGIN_S, pause_s_max), pauses
        assert kind != "silence" or max(pauses) > PAUSE_S_MAX, "the followers saw the leader's connections close"
        assert self._read_term().epoch == old.epoch + 1
        how = "was elected" if kind in ("kill", "silence") else "took the leadership over"
        self._check_explain(self._read_term(), how)
        self._check_no_warnings()
        self._collect_undo_queries()
        self.counts[kind] += 1

    async def _measure_pause(self, client, old_epoch, pauses):
        """Write until a new leader has committed a write, and record how long each one took."""
        for _ in count():
            began = trio.current_time()
            with suppress(ConnectionLoss):  # The caller reports it.
                zxid = (await client.set("/locks", b"")).mzxid
                pauses.append(trio.current_time() - began)
                if zxid >> 32 > old_epoch:
                    return

    def _read_term(self):
        return self.ensemble.peers[self.ensemble.leader()].established

    def _read_report(self):
        """Return what ``trioquorum explain`` shows, without the events that expire after ten minutes."""
        elections = select_recent(self.ports.read_elections(), 1)
        return [(summary(it), [each for each in it.events if type(each.event) in ELECTION_EVENTS]) for it in elections]

    def _check_report_unchanged(self):
        assert self._explained in (None, self._read_report()), "explain has changed its report of the last election"

    def _check_explain(self, term, how=""):
        report = self._read_report()
        assert report, "explain shows no election"
        line = report[0][0]
        assert f"peer {term.leader} {how}" in line, line
        assert f"epoch {term.epoch} began" in line, line
        assert "not all of them serve" not in line

    def _check_no_warnings(self):
        assert not self._warnings

    def _collect_undo_queries(self):
        now_ms = WALL_CLOCK_START_MS + int(1000 * trio.current_time())
        hour_ms = int(1000 * self.hour_s)
        # A write whose reply was lost may lie between two acknowledged ones.
        known = [(0, 0), *self._writes, (0, 1 << 31)]
        for peer in map(self.ensemble.peers.get, self.ensemble.running()):
            assert peer.disk.quarantine is None
            at_ms = max(now_ms - self._reach_hours[peer.id] * hour_ms, self._writes[0][0])
            after = bisect_right(self._writes, (at_ms, math.inf))
            versions = range(known[after][1], known[after + 1][1])
            files = {name: bytes(data) for name, data in peer.disk.files.items()}
            self.undo_queries.append((files, peer.database.durable_zxid, now_ms, at_ms, versions))

    async def _count_tasks(self):
        """Return the lowest of a few counts, because scrapes and backups come and go. A scrub may run for long."""
        counts = []
        for _ in range(3):
            counts.append(sum(task.name != "scrub" for task in objects.list_tasks()))
            await trio.sleep(0.3)
        return min(counts)


def _is_unbounded_table(found):
    return isinstance(found, dict | set | list | bytearray) or (isinstance(found, deque) and found.maxlen is None)


def _limit_history(peer, size_bytes):
    """Resize the disk of ``peer``, so that ``size_bytes`` are available for its snapshots and logs."""
    capacity = peer.config.disk_reserve_bytes * 5 // 4 + size_bytes
    peer.disk.free_bytes = partial(_measure_free_bytes, peer.disk, capacity)


async def _measure_free_bytes(disk, capacity):
    await trio.lowlevel.checkpoint()
    return capacity - disk.used_bytes()


@asynccontextmanager
async def open_production_ensemble(hour_s, seed):
    """Yield a ``ProductionEnsemble`` whose servers have not started yet. Call this in a ``seeded.run``."""
    network = MemoryNetwork()
    network.sleep_with(seeded.Sleeper)
    settings = Settings(keep_connections=True, history_hours=HISTORY_HOURS * hour_s // 3600)
    options = {"settings": settings, "limits": LIMITS, "flush_latency_s": FLUSH_S, "seed": seed}
    async with open_ensemble(network, start=False, **options) as ensemble:
        yield ProductionEnsemble(ensemble, hour_s)
