"""The busiest clients and paths of a peer are sampled only while they are being queried."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from tests.kit.launcher import wait_until
from tests.server.admin.servers import Administered
from trioquorum.cli import app
from trioquorum.config import standalone
from trioquorum.events import Proposed
from trioquorum.server.admin.state import ObservedPeer
from trioquorum.server.admin.top import KEYS_KEPT, SLOW_REQUESTS_MAX, TRIM_THRESHOLD, RequestSampler
from trioquorum.tools.monitor.admin_client import merge_loads
from trioquorum.wire.client import REQUEST_HEADER
from trioquorum.wire.fields import encode_text
from trioquorum.wire.records import Op


@pytest.fixture(scope="module")
def ensemble(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Administered]:
    with Administered(tmp_path_factory.mktemp("top")) as servers:
        servers.start().wait_serving()
        yield servers


@pytest.mark.daily
@pytest.mark.realtime
def test_top_reports_busiest_clients_and_paths_across_peers(ensemble: Administered) -> None:
    writer, reader = ensemble.client(1), ensemble.client(2)
    writer.create("/written", b"")
    writer.create("/read", bytes(5000))
    reader.sync("/read")
    reader.get("/read", watch=lambda _: None)

    def load_and_query() -> dict[str, Any] | None:
        """Generate load and query again; the first query only starts the sampling."""
        for _ in range(30):
            writer.set("/written", b"1")
            for _ in range(3):
                reader.get("/read")
        ran = CliRunner().invoke(app, ["top", "--peers", str(ensemble.config), "--json"])
        report = json.loads(ran.stdout)
        return report if {"/written", "/read"} <= {each["path"] for each in report["paths"]} else None

    try:
        report = wait_until("both are seen", load_and_query)
    finally:
        for client in (writer, reader):
            client.stop()
            client.close()
    paths = {each["path"]: each for each in report["paths"]}
    assert paths["/written"]["writes_per_s"] > 0 == paths["/written"]["reads_per_s"]
    assert paths["/read"]["reads_per_s"] > 0 == paths["/read"]["writes_per_s"]
    (ours,) = [each for each in report["clients"] if each["watches"]]
    assert ours["peer"] == 2
    assert ours["bytes_per_s"] > 5000 * ours["requests_per_s"] / 2
    slow = [each for each in report["slowest"] if each["path"] == "/written"]
    assert slow[0]["request"] == "set_data"
    assert report["problems"] == []


class FakeClient:
    address, session, auth = "here", 7, ()


def request(op: int, path: str) -> bytes:
    return REQUEST_HEADER.pack(1, op) + encode_text(path)


def create_sampler(tmp_path: Path) -> tuple[RequestSampler, list[float]]:
    """Return a sampler, and a list whose only item is the current time on its clock."""
    now = [100.0]
    state = ObservedPeer(standalone(tmp_path), lambda: now[0], lambda: 0)
    return RequestSampler(state, lambda: now[0]), now


def test_counters_are_bounded_and_keep_busiest_paths(tmp_path: Path) -> None:
    sampler, _ = create_sampler(tmp_path)
    client: Any = FakeClient()
    for number in range(3 * TRIM_THRESHOLD):
        sampler.on_request(client, Op.SET_DATA, request(Op.SET_DATA, f"/n{number}"))
        if number % 10 == 0:
            sampler.on_request(client, Op.SET_DATA, request(Op.SET_DATA, "/busy"))
    assert len(sampler.present.writes) <= TRIM_THRESHOLD + 1
    assert sampler.present.writes.most_common(1) == [("/busy", 3 * TRIM_THRESHOLD // 10)]


@pytest.mark.slow
def test_high_request_rate_is_sampled(tmp_path: Path) -> None:
    sampler, now = create_sampler(tmp_path)
    client: Any = FakeClient()
    for _ in range(4):
        for _ in range(60_000):
            sampler.on_request(client, Op.GET_DATA, request(Op.GET_DATA, "/a"))
        now[0] += 3.0
        sampler.start_next_window()
    assert sampler.stride == 4
    assert sampler.before is not None
    assert abs(sampler.before.reads["/a"] - 60_000) <= 4


@pytest.mark.long
def test_slowest_requests_are_kept_for_a_minute_with_timings(tmp_path: Path) -> None:
    sampler, now = create_sampler(tmp_path)
    client: Any = FakeClient()
    sampler.read(Proposed(first_zxid=5, last_zxid=9))
    sampler.on_reply(client, Op.SET_DATA, request(Op.SET_DATA, "/slow"), 7, 99.0, 102.0)
    for number in range(5 * SLOW_REQUESTS_MAX):
        sampler.on_reply(client, Op.SET_DATA, request(Op.SET_DATA, "/quick"), 0, 100.0, 100.1 + number / 10_000)
    sampler.drop_old()
    assert len(sampler.slow) == SLOW_REQUESTS_MAX
    slowest = sampler.slow[0]
    assert (slowest.path, slowest.ms, slowest.proposed_ms) == ("/slow", 3000.0, 1000.0)
    now[0] += 61.0
    sampler.drop_old()
    assert sampler.slow == [slowest]
    now[0] += 2.0
    sampler.drop_old()
    assert sampler.slow == []


def test_malformed_requests_are_counted(tmp_path: Path) -> None:
    sampler, _ = create_sampler(tmp_path)
    client: Any = FakeClient()
    for op in (Op.GET_DATA, Op.MULTI, Op.MULTI_READ, 99):
        sampler.on_request(client, op, REQUEST_HEADER.pack(1, op) + b"\x7f\xff")
    assert sampler.present.requests[client] == 4
    assert KEYS_KEPT < TRIM_THRESHOLD


def test_unreachable_peers_are_reported() -> None:
    report = merge_loads([{"url": "http://a", "error": "gone"}])
    assert (report.clients, report.problems) == ([], ["http://a: gone"])
