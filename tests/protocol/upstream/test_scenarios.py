"""A map from the scenarios of ZooKeeper's own server tests to the tests that cover them here.

The numbers refer to our list of scenarios, made from Apache ZooKeeper's trunk; ``what`` states the requirement. A test
is named by file and function, with its script in brackets.
"""

import ast
from functools import cache
from pathlib import Path

import pytest
from msgspec import Struct

TESTS = Path(__file__).parents[2]

ELECTION = "zab/test_election.py::test_script[{}]"
LEARNER = "zab/test_learner.py::test_script[{}]"
LEADER = "zab/test_leader.py::test_script[{}]"
SYNC = "zab/test_sync_plan.py::test_script[{}]"
HANDSHAKE = "zab/test_handshake.py::test_script[{}]"
TRAP = "protocol/scripts/test_traps.py::test_script[{}]"
CASES = "protocol/upstream/test_cases.py::"
RAW_LEADER = "protocol/upstream/test_raw_leader.py::"
RAW_LEARNER = "protocol/upstream/test_raw_learner.py::"
ENSEMBLE = "testing/test_ensemble.py::"
LOCAL = "protocol/ensembles/test_local_sessions.py::"
RECONFIG = "protocol/reconfig/test_ensembles.py::"
JOINING = "protocol/reconfig/test_crashes.py::"

FOLDERS = {
    "zab/test_election.py": "election",
    "zab/test_learner.py": "learner",
    "zab/test_leader.py": "leader",
    "zab/test_sync_plan.py": "sync",
    "zab/test_handshake.py": "handshake",
    "protocol/scripts/test_traps.py": "traps",
    "zab/test_reconfig.py": "reconfig",
}
"""The script directory of each test module."""


class Row(Struct, frozen=True):
    """One scenario; ``but`` says what of it does not apply here, and why."""

    what: str
    shown: tuple[str, ...]
    but: str = ""


def row(what: str, *shown: str, but: str = "") -> Row:
    return Row(what, shown, but)


ROWS: dict[int, Row] = {
    # Election
    1: row(
        "the leader fails repeatedly; each time all agree on one that a quorum backs",
        ELECTION.format("repeated_failover"),
        ELECTION.format("failover"),
    ),
    2: row(
        "a late peer adopts the standing leader, also after a stale vote from it",
        ELECTION.format("late_joiner"),
        ELECTION.format("late_joiner_stale_vote"),
        "server/peer/election/test_driver.py::test_late_joiner_follows_existing_leader_immediately",
    ),
    3: row("a lower round takes over the higher one and still agrees", ELECTION.format("newer_round")),
    4: row("a leader emerges although peers start over and over", ELECTION.format("restarts")),
    5: row("votes are ordered by epoch, then zxid, then id", ELECTION.format("vote_order")),
    6: row("a peer of weight 0 is never elected", ELECTION.format("zero_weight")),
    7: row(
        "settled votes count by leader and epoch, of old versions by leader; looking ones only in the same round",
        ELECTION.format("out_of_election"),
        TRAP.format("06-late-server-never-joins"),
    ),
    8: row("a round never goes backwards to votes of an older one", ELECTION.format("backward_round")),
    9: row("a lost notification is sent again", ELECTION.format("lost_messages"), ELECTION.format("silence")),
    10: row(
        "a notification without sense is dropped and nothing else; a later one elects",
        "server/peer/election/test_mesh.py::test_malformed_message_is_dropped_and_link_stays_up",
        "wire/test_election.py::test_malformed_java_notifications",
        TRAP.format("11-one-bad-connection-ends-the-listener"),
    ),
    11: row(
        "who believes that it leads, without support, gives up and follows",
        CASES + "test_leader_elected_by_forged_votes_steps_down",
        ELECTION.format("fraud"),
    ),
    12: row(
        "a new peer whose list lacks the leader keeps nobody from serving, and finds it",
        CASES + "test_leader_outside_peer_view_does_not_disrupt_quorum",
    ),
    13: row(
        "a voter that looks again instead of following harms no quorum of others; without one the leader gives up",
        "protocol/ensembles/test_desertion.py::test_leader_with_quorum_ignores_disloyal_voter",
        "protocol/ensembles/test_desertion.py::test_leader_steps_down_when_its_voters_return_to_looking",
    ),
    14: row(
        "what an abandoned leader logged is cut from it when it comes last; older sessions see one history",
        CASES + "test_abandoned_leader_proposal_is_discarded",
    ),
    # Election links
    15: row(
        "dead, silent, hostile and doubled links delay nobody, spin nowhere, and leave nothing",
        "server/peer/election/test_mesh.py::test_hung_dial_times_out",
        "server/peer/election/test_mesh.py::test_dead_address_does_not_delay_other_peers",
        "server/peer/election/test_mesh.py::test_pending_handshakes_are_bounded",
        "server/peer/election/test_mesh.py::test_invalid_hello_is_rejected",
        "server/peer/election/test_mesh.py::test_oversized_frame_closes_only_that_link",
        "server/peer/election/test_mesh.py::test_stop_closes_links_and_releases_port",
        "wire/test_election.py::test_malformed_java_hellos",
        TRAP.format("07-a-dead-peer-blocks-the-others"),
        but="a port in use is an error at start, at once: a second try would hide the other server for a while",
    ),
    16: row(
        "hostile frames at the quorum port leave the leader serving",
        "robustness/hostile/test_peer_ports.py::test_invalid_first_frame_closes_link",
        "robustness/hostile/test_peer_ports.py::test_oversized_frame_closes_link",
        "robustness/hostile/test_peer_ports.py::test_learner_protocol_violation_does_not_disrupt_ensemble",
    ),
    # Discovery and synchronisation
    19: row(
        "a follower of a fresh leader: epoch, DIFF, NEWLEADER, UPTODATE",
        RAW_LEARNER + "test_handshake_with_fresh_leader",
    ),
    20: row(
        "by SNAP: each promise is on disk when its packet leaves, nothing shows before its commit",
        RAW_LEADER + "test_snap_sync_then_proposals",
        but="our snapshot is on disk as soon as it is whole, before NEWLEADER comes",
    ),
    21: row(
        "proposals and commits inside DIFF, between ACK and UPTODATE and behind it are applied once, in order",
        RAW_LEADER + "test_diff_with_proposals_on_both_sides_of_newleader",
        LEARNER.format("diff"),
    ),
    22: row(
        "an observer applies INFORM before and after UPTODATE and acknowledges no proposal",
        RAW_LEADER + "test_observer_applies_informs_without_acking",
        LEARNER.format("observer"),
    ),
    23: row(
        "equal histories are never synchronised by SNAP",
        RAW_LEARNER + "test_up_to_date_follower_gets_empty_diff",
    ),
    24: row(
        "a leader behind proposes above what its follower accepted",
        RAW_LEARNER + "test_new_epoch_exceeds_follower_accepted_epoch",
        HANDSHAKE.format("discovery"),
    ),
    25: row(
        "who comes second does not move the epoch; without a quorum's ACKEPOCH the current epoch stays; lost files",
        RAW_LEARNER + "test_late_follower_does_not_raise_epoch",
        RAW_LEARNER + "test_leader_steps_down_without_ackepoch_quorum",
        "server/storage/test_epochs.py::test_load_initializes_epoch_files",
    ),
    26: row(
        "who pings and never acknowledges is given up in time",
        RAW_LEARNER + "test_follower_that_pings_but_never_acks_is_dropped",
        LEADER.format("liveness"),
    ),
    27: row(
        "the table of DIFF, TRUNC and SNAP",
        SYNC.format("committed_log"),
        SYNC.format("disk_log"),
        SYNC.format("epochs"),
    ),
    28: row(
        "after TRUNC inside a file, at its border, to nothing: exactly the rest is read back",
        "server/storage/test_txn_log.py::test_truncate_keeps_records_up_to_zxid",
        "server/storage/test_database.py::test_truncate_applies_to_memory_and_disk",
        "server/storage/test_database.py::test_crash_during_truncate",
        ENSEMBLE + "test_uncommitted_write_is_discarded_on_rejoin",
    ),
    29: row(
        "newest peers wiped: nobody leads without what one of them has; logs gone: the snapshots are enough",
        CASES + "test_election_waits_for_data_after_newest_peer_is_wiped",
        CASES + "test_recovery_from_snapshots_without_logs",
    ),
    30: row(
        "a follower comes back under load by each way, is killed on the way, and is equal in the end",
        ENSEMBLE + "test_learners_sync_under_write_load",
        ENSEMBLE + "test_crash_during_snapshot_sync",
        ENSEMBLE + "test_watch_survives_failover_without_missing_event",
        TRAP.format("25-two-tasks-log-during-sync"),
    ),
    31: row(
        "a snapshot ahead of the packets behind it, and a crash right after it was written: nothing is lost",
        RAW_LEADER + "test_power_loss_after_fuzzy_snap_sync_loses_nothing",
        TRAP.format("13-snapshot-not-on-disk"),
    ),
    32: row(
        "SNAP, a crash before what follows is logged, DIFF: no gap",
        RAW_LEADER + "test_diff_after_snap_with_unlogged_transaction",
    ),
    33: row(
        "what only the isolated leader has is cut off when it comes back",
        ENSEMBLE + "test_uncommitted_write_is_discarded_on_rejoin",
        TRAP.format("02-uncommitted-in-a-snapshot"),
    ),
    34: row(
        "half a DIFF is no history; what is uncommitted is not taken for committed; ephemerals stay deleted",
        RAW_LEADER + "test_interrupted_diff_leaves_history_unchanged",
        CASES + "test_ephemeral_stays_deleted_after_interrupted_diff",
        TRAP.format("09-diff-taken-for-processed"),
    ),
    35: row(
        "history, then epoch, then ACK of NEWLEADER; early ACKs of proposals do no harm",
        RAW_LEADER + "test_current_epoch_is_persisted_only_after_diff",
        RAW_LEARNER + "test_leader_tolerates_proposal_acks_before_newleader_ack",
        TRAP.format("21-newleader-acknowledged-too-early"),
        TRAP.format("22-epoch-before-its-history"),
        TRAP.format("23-uncommitted-acknowledged-too-early"),
    ),
    36: row(
        "observers count in no quorum: epoch, its acceptance, its history",
        HANDSHAKE.format("discovery"),
        HANDSHAKE.format("accepting"),
        HANDSHAKE.format("newleader"),
    ),
    37: row(
        "at the last counter a new epoch begins; data and clients stay, again and again, also with restarts",
        "protocol/ensembles/test_rollover.py::test_ensemble_starts_new_epoch_on_zxid_rollover",
        "protocol/ensembles/test_rollover.py::test_standalone_server_starts_new_epoch_on_zxid_rollover",
        TRAP.format("01-counter-wraps-into-the-epoch"),
    ),
    38: row(
        "who cannot write an epoch never serves, and keeps the one it had; an unfinished epoch file is recovered from",
        "protocol/ensembles/test_trust.py::test_peer_with_unwritable_epoch_never_serves",
        "server/storage/test_epochs.py::test_load_initializes_epoch_files",
    ),
    # Requests and sessions
    39: row(
        "order within a session, no waiting between sessions; a commit out of order ends the role",
        CASES + "test_requests_are_ordered_only_within_session",
        "server/pipeline/test_learner.py::test_sync_and_following_write_in_one_batch_are_both_answered",
        LEARNER.format("broadcast"),
        "server/storage/test_database.py::test_commits_must_follow_log_order",
    ),
    40: row(
        "later requests see pending changes; a failed multi leaves none; versions wrap; a session's pending ephemerals",
        "tree/test_prep.py::test_later_requests_see_pending_changes",
        "tree/test_prep.py::test_failed_multi_keeps_earlier_pending_changes",
        "tree/test_prep.py::test_versions_wrap_and_skip_minus_one",
        "tree/test_prep.py::test_close_session_includes_pending_ephemerals",
        TRAP.format("04-multi-leaves-traces"),
    ),
    41: row(
        "the quorum goes with requests in flight: the leader steps down, every request ends",
        CASES + "test_leader_loses_quorum_with_requests_in_flight",
        ENSEMBLE + "test_leader_without_quorum_steps_down_in_time",
    ),
    42: row(
        "a session that moved ends its old connection; a stopping leader ends every request; multi by a follower",
        CASES + "test_write_on_old_connection_of_moved_session_is_rejected",
        CASES + "test_queued_requests_complete_or_fail_when_leader_stops",
        ENSEMBLE + "test_multi_is_atomic_on_all_peers",
    ),
    43: row(
        "the end of a session replays equally with and without its list of ephemerals; the first ephemeral upgrades a "
        "local session once, also if its goodbye is right behind",
        "tree/test_data_tree.py::test_close_session_deletes_listed_then_remaining_ephemerals",
        "server/storage/test_images.py::test_zookeeper_data_directory_loads",
        TRAP.format("16-close-session-over-a-fuzzy-snapshot"),
        LOCAL + "test_first_ephemeral_upgrades_session",
        LOCAL + "test_pipelined_upgrade_and_close_session",
    ),
    44: row(
        "timeouts within bounds; sessions are used again, move, expire on time, also after a change of the leader",
        "testing/test_zookeeper.py::test_session_timeout_is_clamped_to_2_to_20_ticks",
        "testing/test_zookeeper.py::test_idle_session_expires_on_tick_boundary",
        "testing/test_zookeeper.py::test_pings_keep_sessions_alive_on_every_peer",
        "testing/test_zookeeper.py::test_new_leader_restarts_session_timeouts",
        ENSEMBLE + "test_five_peers_survive_leader_crash",
        LOCAL + "test_local_session_resumes_only_on_its_peer",
        LOCAL + "test_idle_local_and_upgraded_sessions_expire",
    ),
    45: row(
        "multis while a snapshot is written or sent are all or nothing; counters and sessions are right at once",
        CASES + "test_multis_during_snapshot_sync_are_atomic",
        "server/storage/test_snapshot_format.py::test_fuzzy_snapshot_and_log_load_without_digest_mismatch",
        TRAP.format("15-half-a-multi"),
    ),
    46: row(
        "digests are equal after DIFF, SNAP and replay; what is missing is noticed",
        CASES + "test_digests_match_after_any_sync_mode",
        "server/storage/test_database.py::test_log_digests_are_verified",
        TRAP.format("26-a-hole-in-the-committed-log"),
    ),
    # Storage
    47: row(
        "a damaged or cut snapshot gives way to the one before, and is found by its checksum",
        "server/storage/test_images.py::test_corrupt_snapshot_falls_back_to_older_one",
        "server/storage/test_snapshot_format.py::test_any_bit_flip_is_detected",
        "server/storage/test_snapshot_format.py::test_truncated_snapshot_is_rejected",
    ),
    48: row(
        "a log without a usable snapshot is refused unless an operator vouches for it; a wiped voter does not vote",
        "server/storage/test_provenance.py::test_log_without_snapshot_is_rejected",
        "server/storage/test_provenance.py::test_log_without_snapshot_loads_when_empty_snapshot_is_trusted",
        "protocol/ensembles/test_trust.py::test_wiped_and_lagging_voters_do_not_form_quorum",
        TRAP.format("08-lost-snapshot-is-no-empty-database"),
    ),
    49: row(
        "snapshot and log lead to the same tree, failed writes included; the committed log is filled up to its bound",
        "server/storage/test_database.py::test_durable_transactions_survive_any_operation_sequence",
        "server/storage/test_database.py::test_load_fills_committed_log_with_newest_records",
        "tree/test_properties.py::test_replay_over_fuzzy_snapshot_yields_same_tree",
    ),
    50: row(
        "logs grow in steps and give space back; empty last files are no harm, in the middle they are damage",
        "server/storage/test_disk.py::test_preallocation_is_trimmed_on_close",
        "server/storage/test_txn_log.py::test_last_file_without_header_is_removed",
        "server/storage/test_txn_log.py::test_empty_middle_file_is_corruption",
        TRAP.format("33-empty-last-log"),
        but="there is no limit on the size of one log: a new one begins with every snapshot",
    ),
    51: row(
        "a leader that cannot write its log leaves; the others elect and serve",
        CASES + "test_leader_stops_on_log_write_failure",
    ),
    # Membership
    52: row(
        "members come, go and swap roles, one by one and all at once, the leader too; ports and groups change;"
        " who was away learns of it",
        RECONFIG + "test_grow_from_one_to_five_and_back",
        RECONFIG + "test_removed_leader_hands_over",
        RECONFIG + "test_non_incremental_reconfig_replaces_members",
        RECONFIG + "test_demote_voter_to_observer_and_back",
        RECONFIG + "test_add_and_remove_observer",
        RECONFIG + "test_reconfig_changes_port",
        RECONFIG + "test_new_port_in_use_is_retried",
        RECONFIG + "test_add_and_remove_groups",
        RECONFIG + "test_new_voter_immediately_raises_quorum_size",
        RECONFIG + "test_offline_peer_learns_new_config_on_rejoin",
    ),
    53: row(
        "a proposal that a crash left is completed with a quorum of its own, and joined where it is in force",
        "protocol/reconfig/test_crashes.py::test_pending_config_is_committed_after_restart",
        "protocol/reconfig/test_crashes.py::test_no_progress_without_quorum_of_new_config",
        JOINING + "test_election_requires_quorum_of_pending_config",
        JOINING + "test_peer_with_pending_config_rejoins_after_commit",
        JOINING + "test_pending_config_promotes_observers_at_election",
    ),
    54: row(
        "refused with its own error: groups one by one, too few, a wrong version, nobody synced, disabled, no right",
        RECONFIG + "test_invalid_reconfig_requests_are_rejected",
        RECONFIG + "test_add_and_remove_groups",
        RECONFIG + "test_reconfig_is_rejected_when_disabled",
        "zab/test_reconfig.py::test_script[refusals]",
    ),
    55: row(
        "a reconfiguration while a learner is brought up to date; one peer grows to five and back",
        JOINING + "test_reconfig_during_learner_sync",
        JOINING + "test_syncing_learner_keeps_uncommitted_config_pending",
        RECONFIG + "test_grow_from_one_to_five_and_back",
    ),
    56: row(
        "an observer goes and comes back with the quorum; fed by a follower it keeps the order, its sessions go on",
        ENSEMBLE + "test_observer_serves_and_does_not_vote",
        "protocol/ensembles/test_observer_master.py::test_observer_session_reads_own_writes_and_syncs",
        "protocol/ensembles/test_observer_master.py::test_session_moves_between_observers_and_voters",
        "protocol/ensembles/test_observer_master.py::test_observer_session_survives_master_or_leader_loss",
        "protocol/ensembles/test_observer_master.py::test_observer_reconnects_when_master_returns",
    ),
    57: row(
        "weighted groups decide by most of most of them; of two voters one goes on alone when its oracle says so",
        CASES + "test_hierarchical_quorum_needs_majority_of_groups",
        "zab/test_quorum.py::test_weights_apply_within_group",
        "protocol/ensembles/test_oracle.py::test_oracle_lets_follower_take_over_alone",
        "protocol/ensembles/test_oracle.py::test_single_voter_has_no_quorum_without_oracle_approval",
    ),
    # What clients see
    58: row(
        "multi and multi-read: results and errors of each part, and no watch of one that failed",
        "tree/test_recorded.py::test_responses_match_zookeeper_recording",
        "tree/test_prep.py::test_failed_multi_reports_each_operation_and_rolls_back",
        "tree/test_prep.py::test_check_operations_in_multi",
    ),
    59: row(
        "which change fires which watch; watches set again after a reconnect; removal by kind",
        "tree/test_recorded.py::test_responses_match_zookeeper_recording",
        "tree/test_watches.py::test_watch_table_matches_model",
        "tree/test_watches.py::test_each_read_registers_expected_watch",
        "tree/test_watches.py::test_each_write_fires_expected_events",
        "tree/test_reads.py::test_set_watches_fires_missed_events",
        "client/test_core.py::test_set_watches_is_split_into_batches",
    ),
    60: row(
        "containers go when they are empty, TTL nodes when they are idle and childless, both by the leader alone",
        "tree/test_cleanup.py::test_emptied_containers_and_expired_ttl_nodes_are_sweepable",
        "protocol/ensembles/test_sweeping.py::test_emptied_and_unused_containers_are_deleted",
        "protocol/ensembles/test_sweeping.py::test_idle_childless_ttl_nodes_are_deleted",
        "protocol/ensembles/test_sweeping.py::test_client_delete_container_is_rejected",
        "compatibility/interop/test_clean_up.py::test_containers_and_ttl_nodes_are_deleted",
    ),
    61: row(
        "limits on nodes and bytes, soft and hard, on create, set and multi; enforced only where that is configured",
        "tree/test_quotas.py::test_hard_limit_is_enforced",
        "tree/test_quotas.py::test_limit_only_warns_unless_hard_and_enforced",
        "tree/test_quotas.py::test_quota_check_in_multi_uses_pending_data",
        "tree/test_quotas.py::test_stats_track_subtree_count_and_bytes",
        "protocol/ensembles/test_quotas.py::test_hard_limits_are_enforced_on_every_peer",
    ),
    62: row(
        "the schemes and what each operation needs; super; ACLs are shown without secrets",
        "tree/test_prep.py::test_each_operation_requires_its_permission",
        "tree/test_acl.py::test_redaction_hides_only_password_hashes",
        "tree/test_acl.py::test_fixup_drops_duplicates_and_resolves_auth",
        "protocol/ensembles/test_early_acl.py::test_early_acl_check_rejects_without_transaction",
        "protocol/ensembles/test_early_acl.py::test_early_acl_check_respects_in_flight_set_acl",
    ),
    63: row(
        "a peer without a quorum serves reads to who asks for that, refuses writes, and gives its clients back",
        "protocol/ensembles/test_read_only.py::test_read_only_mode_serves_reads_and_watches_but_not_writes",
        "protocol/ensembles/test_read_only.py::test_read_only_peer_rejects_read_write_client",
        "protocol/ensembles/test_read_only.py::test_read_only_client_moves_to_read_write_server",
        "protocol/ensembles/test_read_only.py::test_global_session_waits_for_quorum",
    ),
}

ELSEWHERE: dict[int, str] = {
    17: "TLS between peers is a transport's business: no scenario of the protocol",
    18: "SASL between peers: authentication, no scenario of the protocol",
    64: "four-letter words concern one server, not the quorum; see server/client_port/test_four_letter.py",
}
"""Scenarios without a test here, and why."""


@cache
def functions(file: str) -> frozenset[str]:
    """Return the names of the test functions in a module."""
    tree = ast.parse((TESTS / file).read_text())
    return frozenset(
        node.name
        for node in tree.body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_")
    )


def exists(test: str) -> bool:
    """Whether there is such a test, and such a script if it names one."""
    file, _, rest = test.partition("::")
    name, _, script = rest.partition("[")
    if not (TESTS / file).is_file() or name not in functions(file):
        return False
    return not script or (TESTS / "protocol/scripts" / FOLDERS[file] / f"{script.removesuffix(']')}.txt").is_file()


@pytest.mark.slow
@pytest.mark.parametrize("number", ROWS)
def test_referenced_tests_exist(number: int) -> None:
    shown = ROWS[number].shown
    assert shown
    assert [test for test in shown if not exists(test)] == []
    assert len(set(shown)) == len(shown)


def test_every_upstream_test_is_mapped_or_exempted() -> None:
    assert ROWS.keys().isdisjoint(ELSEWHERE)
    assert ROWS.keys() | ELSEWHERE.keys() == set(range(1, 65))


def test_missing_test_reference_is_detected() -> None:
    assert exists(ELECTION.format("repeated_failover"))
    assert not exists(ELECTION.format("eight_peers"))
    assert not exists(CASES + "test_nothing")
    assert not exists("nowhere/test_cases.py::test_script")
