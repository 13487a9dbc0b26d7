"""The server exports the metrics that alert rules, dashboards and other tools query."""

import json
import re
import shutil
import subprocess
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
import trio

from tests.kit.certificates import Authority
from tests.kit.launcher import four_letter
from tests.server.admin.servers import server
from trioquorum.client import connect_tcp
from trioquorum.config.security import TlsSettings
from trioquorum.server.tls.contexts import own_certificate

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# The alert rules and the dashboard ask for metrics that there are.

MONITORING = Path(__file__).parents[3] / "ops/monitoring"
OF_LEADERS = {"synced_followers", "synced_non_voting_followers", "quorum_size"}
OF_TLS = {
    "trioquorum_certificate_expires_seconds",
    "trioquorum_certificate_problems",
    "trioquorum_certificate_reload_errors",
}
OF_REFUSALS = {"trioquorum_refusing"}  # exported only during a refusal; tests/tools/monitor/test_alerts.py checks it
OF_PROMETHEUS = {"up"}
WORDS = re.compile(r"\b(?<!\$)[a-z][a-z0-9_]*\b(?!\()")


def metrics_in(expression):
    """Return the metric names in a PromQL expression, without functions, labels and keywords."""
    bare = re.sub(r"\{[^}]*\}|\[[^]]*\]|\b(?:on|by|group_left) *\([^)]*\)", "", expression)
    return set(WORDS.findall(bare)) - {"group_left", "or", "and", "on", "by"}


async def test_metrics_used_by_alerts_and_dashboard_are_exported(tmp_path):
    rules = re.findall(r"expr: (.*)", (MONITORING / "alerts.yaml").read_text())
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    wanted = set.union(*map(metrics_in, [*rules, *(it["expr"] for panel in panels for it in panel["targets"])]))
    assert {"fsynctime_sum", "looking_count", "up"} < wanted
    async with server(tmp_path) as (hosts, ask), connect_tcp(hosts):
        there = set(re.findall(r"^(\w+)", (await ask("/metrics")).decode(), re.MULTILINE))
    assert wanted - there - OF_LEADERS - OF_TLS - OF_REFUSALS - OF_PROMETHEUS == set()


async def test_certificate_expiry_is_exported(tmp_path):
    ca = Authority(tmp_path)
    tls = TlsSettings(key_file=str(ca.issue("server.pem")), trust_file=str(ca.file))
    async with server(tmp_path, tls=tls) as (_, ask):
        response = (await ask("/metrics")).decode()
    expires = own_certificate(tls).ends
    assert f'trioquorum_certificate_expires_seconds{{shown_to="clients"}} {expires}\n' in response


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
def test_promtool_accepts_alert_rules():
    subprocess.run(["promtool", "check", "rules", MONITORING / "alerts.yaml"], check=True)


# ----------------------------------------------------------------------------------------------------------------------
# What other tools read is there, by their rules: Zabbix, telegraf, example alerts, dashboards.

ZABBIX = (
    "server_state uptime version approximate_data_size max_file_descriptor_count open_file_descriptor_count"
    " outstanding_requests commit_count diff_count snap_count looking_count num_alive_connections global_sessions"
    " local_sessions connection_drop_count connection_rejected connection_revalidate_count revalidate_count max_latency"
    " min_latency avg_latency znode_count ephemerals_count watch_count packets_sent packets_received"
    " bytes_received_count avg_election_time cnt_election_time avg_fsynctime cnt_fsynctime avg_snapshottime"
    " cnt_snapshottime"
)
ZABBIX_CLIENTS = "max_latency min_latency avg_latency packets_sent packets_received outstanding_requests"

GUIDE = (
    "znode_count num_alive_connections approximate_data_size watch_count election_time_count"
    " open_file_descriptor_count fsynctime_sum snapshottime_sum avg_latency jvm_memory_bytes_used jvm_memory_bytes_max"
)
"""Metrics of ZooKeeper's example alerts."""

DASHBOARDS = (
    "add_dead_watcher_stall_time close_session_prep_time_sum commit_commit_proc_req_queued_sum commit_process_time_sum"
    " commit_propagation_latency_sum concurrent_request_processing_in_commit_processor_sum connection_token_deficit_sum"
    " dead_watchers_cleaner_latency_sum dead_watchers_cleared dead_watchers_queued ensemble_auth_fail"
    " ensemble_auth_skip ensemble_auth_success fsynctime_sum jvm_classes_loaded jvm_gc_collection_seconds_sum"
    " jvm_pause_time_ms_sum jvm_threads_current last_client_response_size learner_handler_qp_size_sum"
    " local_write_committed_time_ms_sum max_client_response_size min_client_response_size"
    " node_changed_watch_count_sum node_children_watch_count_sum om_commit_process_time_ms_sum"
    " om_proposal_process_time_ms_sum outstanding_changes_queued outstanding_changes_removed"
    " outstanding_tls_handshake pending_session_queue_size_sum prep_process_time_sum prep_processor_queue_size_sum"
    " prep_processor_request_queued propagation_latency_sum proposal_ack_creation_latency proposal_latency_sum"
    " quit_leading_due_to_disloyal_voter quorum_ack_latency_sum read_commit_proc_issued_sum read_commitproc_time_ms_sum"
    " read_final_proc_time_ms_sum read_per_namespace_sum reads_after_write_in_session_queue_sum"
    " reads_issued_from_session_queue_sum request_commit_queued requests_in_session_queue_sum"
    " response_packet_cache_hits response_packet_get_children_cache_misses server_write_committed_time_ms_sum"
    " session_queues_drained_sum startup_snap_load_time_sum startup_txns_loaded_sum sync_process_time_sum"
    " sync_processor_queue_flush_time_ms_sum sync_processor_request_queued"
    " time_waiting_empty_pool_in_commit_processor_read_ms_sum tls_handshake_exceeded unrecoverable_error_count"
    " write_batch_time_in_commit_processor_sum write_commit_proc_issued_sum write_commitproc_time_ms_sum"
    " write_final_proc_time_ms_sum write_per_namespace_sum readlatency updatelatency"
)
"""Metrics that public dashboards use."""

TELEGRAF = re.compile(r"^zk_(\w+)\s+([\w\.\-]+)")


async def test_zabbix_items_and_client_discovery_fields_exist(tmp_path):
    async with server(tmp_path) as (hosts, ask), connect_tcp(hosts):
        response = json.loads(await ask("/commands/monitor"))
        found = json.loads(await ask("/commands/connections"))
    assert set(ZABBIX.split()) - set(response) == set()
    assert re.match(r"^([0-9\.]+)", response["version"])
    clients = [it for kind in ("connections", "secure_connections") for it in found[kind] if "session_id" in it]
    assert [it["remote_socket_address"].split(":")[0] for it in clients] == ["127.0.0.1"]
    assert set(ZABBIX_CLIENTS.split()) <= set(clients[0])


async def test_telegraf_parses_every_mntr_line(tmp_path):
    async with server(tmp_path) as (hosts, ask):
        await ask("/live")
        said = await trio.to_thread.run_sync(four_letter, int(hosts.rpartition(":")[2]), "mntr\n")
    fields = dict(TELEGRAF.match(line).groups() for line in said.splitlines())
    assert (fields["server_state"], fields["num_alive_connections"].isdecimal()) == ("standalone", True)


NOT_EXPORTED = (
    "jvm_* prep_* om_* *_session_queue* session_queues_* reads_* requests_* concurrent_* time_waiting_*"
    " learner_handler_* outstanding_changes_* close_session_prep_time sync_processor_queue_size sync_process_time"
    " local_write_committed_time_ms server_write_committed_time_ms *_commit_proc_* read_commitproc_time_ms"
    " *_final_proc_* write_batch_* commit_process_time response_packet_* dead_watchers_* add_dead_watcher_stall_time"
    " propagation_latency commit_propagation_latency proposal_latency proposal_ack_creation_latency read_per_namespace"
    " write_per_namespace node_*_watch_count *_client_response_size ensemble_auth_* outstanding_tls_handshake"
    " tls_handshake_exceeded connection_token_deficit_sum quit_leading_due_to_disloyal_voter unrecoverable_error_count"
)
"""Patterns for the metrics of ZooKeeper that trioquorum leaves out on purpose."""


def excused(name):
    """Return whether the metric ``name`` is left out on purpose."""
    patterns = NOT_EXPORTED.split()
    return any(fnmatchcase(short, each) for each in patterns for short in (name, re.sub(r"_sum$", "", name)))


async def test_third_party_metrics_are_exported_or_left_out_on_purpose(tmp_path):
    async with server(tmp_path) as (hosts, ask), connect_tcp(hosts):
        there = set(re.findall(r"^(\w+)", (await ask("/metrics")).decode(), re.MULTILINE))
    asked = {*GUIDE.split(), *DASHBOARDS.split()}
    assert sorted(name for name in asked - there if not excused(name)) == []
    assert sorted(name for name in asked & there if excused(name)) == []
