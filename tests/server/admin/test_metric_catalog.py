"""The catalog declares exactly the metrics that servers report, and both formats follow its types."""

import re
from contextlib import suppress
from pathlib import Path

import pytest
import trio
from trio.testing import memory_stream_pair

from tests.kit.frame_client import Raw
from tests.server.admin.scene import HOST, answer_of
from trioquorum import events
from trioquorum.client import Acl, ConnectionLoss, Perm
from trioquorum.server.admin.metrics_text import prometheus
from trioquorum.server.admin.server import Admin
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.server.metrics.catalog import CATALOG, COUNTER, EVENT_METRICS, GAUGE, QUANTILE, SUMMARY, TEXT
from trioquorum.server.metrics.certificates import CertificateReport, TrustExpiry
from trioquorum.server.metrics.collector import Metrics, Summary, flatten
from trioquorum.server.peer.run import serve
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork

NEEDS_PROC = {"open_file_descriptor_count", "process_resident_memory_bytes"}


def declared(*types):
    """Return the names of the metrics of the given types that this platform can measure."""
    names = {name for name, metric in CATALOG.items() if metric.type in types}
    return names if Path("/proc/self").exists() else names - NEEDS_PROC


def catalog_names(text, pattern):
    """Return the matches of ``pattern`` in ``text``, with the counters of operations under their common name."""
    return {re.sub(r"^op_count_.*", "op_count_*", name) for name in re.findall(pattern, text, re.MULTILINE)}


async def read_mntr(ensemble, peer):
    raw = await Raw.dial(ensemble, peer)
    await raw.send(b"mntr")
    reply = b""
    while data := await raw.receive():
        reply += data
    return reply.decode()


async def read_metrics(admin):
    ours, theirs = memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(admin.port.serve_stream, theirs)
        await ours.send_all(f"GET /metrics HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n".encode())
        status, _, body = await answer_of(ours)
    assert status == 200, admin.port.last_failure
    return body.decode()


async def read_all_states():
    """Return the joined ``mntr`` and ``/metrics`` responses of every role, and of a peer that is not serving.

    A metric that is reported only under some condition needs that condition here.
    """
    admins, buses = {}, {}

    async def serve_with_admin(config, bus, env):
        admin = Admin(config, bus, AdminSettings(host="127.0.0.1", port=8081), env)
        admins[config.my_id], buses[config.my_id] = admin, bus
        bus.subscribe(admin.read)
        await serve(config, bus, admin.watched(env))

    async with open_ensemble(MemoryNetwork(), observers=1, start=False) as ensemble:
        for peer in ensemble.peers.values():
            peer.serve = serve_with_admin
        await ensemble.start(1)
        await trio.sleep(0.1)
        buses[1].emit(events.SyncProgress(master=3, received_bytes=1))
        mntr, metrics = await read_mntr(ensemble, 1), await read_metrics(admins[1])

        await ensemble.start(2, 3, 4)
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/a")
        buses[1].emit(events.CertificateUsed("clients", "CN=1", "2030-01-01T00:00:00Z", "2029-01-01T00:00:00Z"))
        buses[1].emit(events.DiskNearlyFull(free_bytes=1, reserve_bytes=2))
        stats = admins[1].state.clients.stats
        stats.certificates = CertificateReport(expiries=[TrustExpiry("ca.pem", "CA", name, 1, 2) for name in "ab"])
        stats.unreached, stats.slow_links = (2, 3), {2: 600, 3: 700}
        for peer, admin in admins.items():
            mntr += await read_mntr(ensemble, peer)
            page = await read_metrics(admin)
            headers = re.findall(r"^# TYPE (\w+)", page, re.MULTILINE)
            assert len(headers) == len(set(headers)), "Prometheus rejects a second TYPE line for one metric"
            metrics += page
    return mntr, metrics


async def test_servers_report_exactly_the_declared_metrics(autojump_clock):
    mntr, metrics = await read_all_states()

    summaries = declared(SUMMARY)
    parts = {f"{name}_{part}" for name in summaries - {"ack_latency"} for part in ("avg", "min", "max")}
    assert catalog_names(metrics, r"^# TYPE (\w+) summary$") == summaries
    assert catalog_names(metrics, r"^# TYPE (\w+) counter$") == declared(COUNTER)
    assert catalog_names(metrics, r"^# TYPE (\w+) gauge$") == declared(GAUGE) - {"sync_received_bytes"} | parts

    summary_field = rf"^zk_(?:avg|min|max|cnt|sum)_(?:\d+_)?({'|'.join(summaries)})\t"
    assert catalog_names(mntr, summary_field) == summaries
    assert catalog_names(re.sub(summary_field, "", mntr, flags=re.MULTILINE), r"^zk_(\w+)") == {
        name for name in declared(GAUGE, COUNTER, QUANTILE, TEXT) if not name.startswith(("process_", "trioquorum_"))
    }


@pytest.mark.parametrize(("peers", "observers"), [(1, 0), (3, 1)])
async def test_only_means_and_probabilities_have_decimals_in_mntr(autojump_clock, peers, observers):
    """ZooKeeper prints the same, whether it is fresh or busy; ``interop/test_metric_types.py`` compares the two."""
    async with open_ensemble(MemoryNetwork(), peers=peers, observers=observers, flush_latency_s=0.0025) as ensemble:
        await ensemble.wait_serving()
        mntr = "".join([await read_mntr(ensemble, peer) for peer in ensemble.peers])
        for peer in ensemble.peers:
            async with ensemble.client(peer) as client:
                await client.set("/", b"")
                mntr += await read_mntr(ensemble, peer)
    for name, text in re.findall(r"^zk_(\w+)\t(.*)", mntr, re.MULTILINE):
        if name not in declared(TEXT):
            has_decimals = name.startswith("avg_") or name.endswith("_probability")
            assert re.fullmatch(r"\d+\.\d+" if has_decimals else r"-?\d+", text), name


def test_quantiles_keep_their_decimals_only_for_prometheus():
    values = {"updatelatency": Summary(), "p50_updatelatency": 5.723}
    assert b'updatelatency{quantile="0.5"} 5.723\n' in prometheus(values).body
    assert repr(flatten(values)["p50_updatelatency"]) == "5"


@pytest.mark.completeness
def test_every_event_metric_is_updated_by_some_event():
    """These metrics are reported as zero from the start, so their presence does not show that anything counts them."""
    metrics = Metrics(lambda: 0.0)
    for role, state in (("leader", "leading"), ("follower", "following"), ("observer", "observing")):
        metrics.read(events.StateChanged(old=state, new="looking", reason=""))
        metrics.read(events.StateChanged(old="looking", new=state, reason=""))
        metrics.read(events.Established(role=role, leader=1, epoch=1, zxid=0))
    for event in (
        events.Elected(leader=1, round=1, voters=(1, 2), duration_ms=1),
        events.LearnerSyncing(learner=2, mode="DIFF", learner_zxid=0, target_zxid=1, proposals=1),
        events.LearnerSyncing(learner=2, mode="SNAP", learner_zxid=0, target_zxid=1, proposals=0),
        events.SessionExpired(session=1, timeout_ms=1),
        events.DigestMismatch(zxid=1, expected=1, found=2),
        events.DamageFound(reason=""),
        events.DamageRepaired(directory="", files=()),
        events.SnapshotTaken(zxid=1, size_bytes=1, duration_ms=1),
        events.DatabaseLoaded(snapshot_zxid=0, last_zxid=1, log_txns=1, nodes=1, duration_ms=1),
    ):
        metrics.read(event)
    assert metrics.values().keys() == EVENT_METRICS.keys()
    assert [name for name, value in metrics.values().items() if value in (0, Summary())] == []


@pytest.mark.parametrize("render", [flatten, prometheus])
@pytest.mark.parametrize("value", [1, "text", Summary()])
def test_undeclared_metric_is_not_rendered(render, value):
    with pytest.raises(KeyError, match="undeclared_count"):
        render({"undeclared_count": value})


async def test_interrupted_writes_are_counted_by_outcome(autojump_clock):
    admins = []

    async def serve_with_admin(config, bus, env):
        admins.append(admin := Admin(config, bus, AdminSettings(host="127.0.0.1", port=8081), env))
        await serve(config, bus, admin.watched(env))

    async def write(path):
        with suppress(ConnectionLoss):
            await client.set(path, b"")

    async with open_ensemble(network := MemoryNetwork(), peers=1, start=False) as ensemble:
        ensemble.peers[1].serve = serve_with_admin
        await ensemble.start()
        async with ensemble.client() as client, trio.open_nursery() as nursery:
            await client.create("/unreadable", acl=[Acl(Perm.WRITE, "world", "anyone")])
            network.cut_one_way("peer1", "client")
            for path in ("/unreadable", "/", "/"):
                nursery.start_soon(write, path)
            await trio.sleep(0.1)
            network.cut_one_way("client", "peer1")
            nursery.start_soon(write, "/")
            await trio.sleep(0.1)
            network.break_links("client", "peer1")
            network.heal_all()
        counts = re.findall(r'trioquorum_interrupted_writes{outcome="(\w+)"} (\d+)', await read_metrics(admins[0]))
    assert dict(counts) == {"recovered": "2", "resent": "1", "unknown": "1"}
