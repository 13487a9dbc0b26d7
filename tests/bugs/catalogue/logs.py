"""Bugs in how a log is read, reopened after a crash, and truncated (disk-format §2, §5)."""

import trio

from tests.bugs.checkers import Simulator
from tests.bugs.planting import Bug, edit, prepend
from tests.simulator.leader_changes import fault
from trioquorum.simulator.workloads.base import CLIENTS

LOG = "server.storage.txn_log:TxnLog"

ACK = "the log first, then ACK"
TRUNCATION_POINT = "recovery ends at the truncation point"
CUT_WRONG = ("a learner applies only commits", "history first, then currentEpoch")

POWER = ("crash", "crash_all")
WRITERS = ("register", "bank")
TORN = {"torn_rate": 0.9, "garbage_rate": 0.9, "zeros_rate": 0.9}
SNAPSHOTS = {"snap_count": 20, "snapshots_kept": 3}
ROLLS = {
    "kinds": POWER,
    "disk_rates": TORN | {"zeros_rate": 0.0},
    "limits": {"snap_count": 4, "committed_log_txns_max": 20},
    "flush_s": 0.1,
    "settings": {"sync_limit_ticks": 5},
}
"""Frequent log rolls and slow flushes, so that power fails before a new file's first flush.

A new log file takes three flushes (the records, then the ``complete`` file), so the next proposal is acknowledged after
four. The sync limit must allow for that, or the leader drops healthy followers (quorum-protocol §15).
"""


def real_truncations_only(patch):
    """Leave out the truncation of a copy after each run, which would find the bug before the rules under test."""
    patch.setattr("trioquorum.simulator.simulation.check_truncation", lambda *_: trio.lowlevel.checkpoint())


def force_truncation(at_s):
    """Return faults that make the leader truncate its log to a transaction that none of its snapshots contains.

    The leader crashes while its links have a latency of one second. It alone has the proposals of the last second, and
    it has not committed those of the second before, which its followers have. The clients are cut off until it has
    rejoined, because it would get SNAP instead of TRUNC once its successor has committed a write.
    """
    crash_s, clients = at_s + 4.0, CLIENTS * len(WRITERS)
    cuts = [fault("cut_client", crash_s, lasts_s=3.0, a=(client + 0.5) / clients) for client in range(clients)]
    return [fault("far_peer", at_s, lasts_s=4.0, size=0.95), fault("crash", crash_s, lasts_s=2.0), *cuts]


POWER_FAILS_WITH_PROPOSALS_IN_FLIGHT = Simulator(
    *CUT_WRONG,
    "equal histories",
    kinds=("crash_all",),
    delay_s=0.1,
    flush_s=0.0005,
    limits={"committed_log_txns_max": 500},
    seeds=10,
    prepare=real_truncations_only,
)

checksums_of_the_log_ignored = Bug(
    edit("server.storage.log_format:parse_records", "adler32(payload) != checksum", "False"),
    edit("server.storage.log_format:skip_records", "if adler32(", "if False and adler32("),
    Simulator(
        *("digests", "same", "Corrupt", "commits"),
        kinds=("flipped_bit",),
        seeds=8,
        limits={"committed_log_txns_max": 500, "snap_count": 1000},
    ),
)

log_not_replayed_at_start = Bug(
    prepend(f"{LOG}.read_after", "return LogReader(self.disk, [], {}, zxid, with_predecessor=False)"),
    Simulator("a vote matches the disk", kinds=("crash", "stop", "crash_all"), seeds=6),
)

torn_tail_left_in_place = Bug(  # Both the recovery and the opening of the log would truncate it.
    edit(f"{LOG}.recover", "self.disk.truncate(name, reader.at)", "trio.lowlevel.checkpoint()"),
    prepend("testing.sim_disk:SimDisk.open_append", "at = len(self.files[name])"),
    Simulator(ACK, "CorruptLog", kinds=POWER, seeds=6, flush_s=0.02, disk_rates=TORN),
)

reordered_flush_is_damage = Bug(
    prepend("server.storage.torn_flush:find_cause", "return Cause.DAMAGE"),
    Simulator(
        "CorruptLog",
        workloads=WRITERS,
        kinds=POWER,
        seeds=20,
        disk_rates={"reorder_rate": 1.0},
        limits={"snap_count": 1000},
        flush_s=0.1,
        settings={"sync_limit_ticks": 5, "init_limit_ticks": 15},  # A SNAP needs about ten of these slow flushes.
    ),
)

log_that_never_began_is_damage = Bug(  # trap 33, ZOOKEEPER-2332
    prepend("server.storage.txn_log:was_never_flushed", "await trio.lowlevel.checkpoint()", "return False"),
    Simulator("CorruptLog", seeds=20, **ROLLS),
)

log_that_never_began_continues_without_a_header = Bug(  # trap 33, ZOOKEEPER-2332
    edit(
        f"{LOG}.recover",
        "await self.disk.remove(files.pop()[1])",
        "await self.disk.remove(name := files.pop()[1])",
        "await self.recover()",
        "self._file, self._name, self._end = await self.disk.create(name), name, 0",
        "return self.last_zxid",
    ),
    Simulator("CorruptLog", ACK, seeds=40, **ROLLS),
)

truncation_takes_one_file_too_many = Bug(
    edit(f"{LOG}.truncate", "files[-1][0] > zxid", "files[-1][0] + (len(files) > 1) > zxid"),
    Simulator(TRUNCATION_POINT, seeds=8, limits=SNAPSHOTS),
    Simulator(
        *CUT_WRONG,
        "history and currentEpoch first",
        ACK,
        "trees match their recorded digests",
        seeds=4,
        pause_s=1.0,  # A log file is begun once a second at most: it should hold few transactions.
        faults=tuple(each for at_s in (2.0, 12.0, 22.0, 32.0, 42.0) for each in force_truncation(at_s)),
        workloads=WRITERS,
        safety_s=52.0,
        settings={"tick_time_ms": 2000, "sync_limit_ticks": 5},  # The leader must keep its distant followers.
        limits={"snap_count": 2, "committed_log_txns_max": 500},
        prepare=real_truncations_only,
    ),
)

truncation_keeps_newer_snapshots = Bug(
    prepend("server.storage.snapshot_files:remove_after", "return await trio.lowlevel.checkpoint()"),
    Simulator(TRUNCATION_POINT, seeds=4, limits=SNAPSHOTS),
)

truncation_that_failed_ignored = Bug(  # trap 19, ZOOKEEPER-3701
    prepend("server.storage.database:Database.truncate", "return await trio.lowlevel.checkpoint()"),
    POWER_FAILS_WITH_PROPOSALS_IN_FLIGHT,
)

truncation_in_memory_only = Bug(  # quorum-protocol §22
    edit("server.storage.log_writer:LogWriter.truncate", "await self._log.truncate(zxid)", "pass"),
    edit("server.storage.log_writer:LogWriter.truncate", "self._log.last_zxid", "zxid"),
    POWER_FAILS_WITH_PROPOSALS_IN_FLIGHT,
)

truncation_of_one_too_many = Bug(  # quorum-protocol §9
    prepend("server.storage.database:Database.truncate", "zxid -= 1"), POWER_FAILS_WITH_PROPOSALS_IN_FLIGHT
)
