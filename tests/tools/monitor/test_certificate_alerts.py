"""The certificate alerts fire in time, and only then: ``promtool`` evaluates them on the metrics of a real server."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import trio

from tests.kit.pki import DAY_S, ca, crl, leaf, write_files
from tests.server.admin.servers import server
from trioquorum.config.security import TlsSettings
from trioquorum.system.clocks import wall_clock_ms

RULES = Path(__file__).parents[3] / "ops/monitoring/alerts.yaml"

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.long,
    pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed (Debian: prometheus)"),
]


async def assert_alerts(directory, chain, trusted, alerts_by_day, *, loses_key=False, **options):
    """Assert that exactly the given alerts fire on each day, counted from now, if no file is renewed."""
    now, tests = wall_clock_ms() // 1000, []
    tls = TlsSettings(**write_files(directory, chain, trusted), port_unification=True, **options)
    async with server(directory, tls=tls) as (_, ask):
        if loses_key:
            (directory / "key").unlink()
            with trio.fail_after(60):
                while b"_reload_errors 1" not in await ask("/metrics"):
                    await trio.sleep(0.5)
        samples = re.findall(r"(?m)^(trioquorum_(?:certificate|trust)_.*) (\d+)$", (await ask("/metrics")).decode())
    for day, alerts in alerts_by_day.items():
        origin = int(now + day * DAY_S)  # promtool's clock starts at 0.
        series = [
            {"series": name, "values": f"{int(value) - (origin if '_expires_seconds' in name else 0)}+0x3"}
            for name, value in samples
        ]
        query = {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": "2m",
            "exp_samples": [{"labels": f'{{alertname="ZooKeeper{name}"}}', "value": 1} for name in alerts],
        }
        tests.append({"name": f"day {day}", "interval": "1m", "input_series": series, "promql_expr_test": [query]})
    (directory / "test.yaml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": tests}))
    command = ["promtool", "test", "rules", directory / "test.yaml"]
    result = await trio.run_process(command, capture_stdout=True, stderr=subprocess.STDOUT, check=False)
    assert result.returncode == 0, result.stdout.decode()


def schedule(alert, first_day, expiry_day):
    return {0: [], first_day - 0.01: [], first_day + 0.01: [alert], expiry_day + 1: [alert]}


@pytest.mark.parametrize(("days", "first_day"), [(1, 0.75), (90, 76), (365, 351)])
async def test_certificate_expiry(tmp_path, days, first_day):
    root = ca("root")
    chain = [leaf(root, begins=0, ends=days)]
    await assert_alerts(tmp_path, chain, [root], schedule("CertificateExpires", first_day, days))


async def test_weekly_list_that_supersedes_an_expired_one(tmp_path):
    root = ca("root")
    trusted = [root, crl(root, ends=-1), crl(root)]
    await assert_alerts(tmp_path, [leaf(root)], trusted, schedule("TrustExpires", 5.25, 7), crl=True)


async def test_ca_expiry_beside_a_retired_ca(tmp_path):
    root = ca(r"name that needs \"escaping\"", ends=100)
    await assert_alerts(tmp_path, [leaf(root)], [ca("retired", ends=-1), root], schedule("TrustExpires", 86, 100))


async def test_unusable_certificate(tmp_path):
    root = ca("root")
    await assert_alerts(tmp_path, [leaf(root, begins=1)], [root], {0: ["CertificateUnusable"]})


@pytest.mark.daily
async def test_failed_reload(tmp_path):
    root = ca("root")
    await assert_alerts(tmp_path, [leaf(root)], [root], {0: ["CertificateReloadFails"]}, loses_key=True)
