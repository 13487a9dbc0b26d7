"""Bugs that show only after days of backups and routine procedures."""

from tests.ageing.test_production import test_ensemble_keeps_its_promises_in_a_short_run as short_run
from tests.bugs.checkers import FailingTest
from tests.bugs.planting import Bug, edit, prepend

backup_ends_kept_connections = Bug(
    edit("server.peer.leader.leading:Leading.new_leader_acked", "if is_backup(handler.sid):", "if False:"),
    FailingTest("the clients of the followers were disconnected", short_run),
)

leader_remembers_every_backup = Bug(
    edit("server.peer.leader.discovery:LeaderDiscovery.epoch_to_propose", "if not is_backup(sid):", "if True:"),
    FailingTest("a table grows", short_run),
)

probes_evict_the_election = Bug(
    prepend("server.admin.event_broadcaster:Hub.is_routine", "return False"),
    FailingTest("explain has changed its report", short_run),
)

full_history_is_dropped_at_once = Bug(
    edit(
        "server.peer.upkeep.snapshot_scheduler:SnapshotScheduler._find_excess", "if space.free_bytes < 0:", "if True:"
    ),
    FailingTest("HistoryUnavailable", short_run),
)
