"""The alert rules and the dashboard ask for metrics that there are."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.admin.test_commands import server
from tests.kit.certificates import Authority
from trioquorum.client import connect_tcp
from trioquorum.config.security import TlsSettings
from trioquorum.server.tls import own_certificate

MONITORING = Path(__file__).parents[2] / "ops/monitoring"
OF_LEADERS = {"synced_followers", "synced_non_voting_followers", "quorum_size"}
OF_TLS = {"trioquorum_certificate_expires_seconds"}
OF_PROMETHEUS = {"up"}
WORDS = re.compile(r"\b(?<!\$)[a-z][a-z0-9_]*\b(?!\()")


def metrics_in(expression):
    """Names in an expression that are no functions, labels or words of the language."""
    bare = re.sub(r"\{[^}]*\}|\[[^]]*\]|\b(?:on|by|group_left) *\([^)]*\)", "", expression)
    return set(WORDS.findall(bare)) - {"group_left", "or", "and", "on", "by"}


async def test_every_metric_that_is_asked_for_is_there(tmp_path):
    rules = re.findall(r"expr: (.*)", (MONITORING / "alerts.yaml").read_text())
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    wanted = set.union(*map(metrics_in, [*rules, *(it["expr"] for panel in panels for it in panel["targets"])]))
    assert {"fsynctime_sum", "looking_count", "up"} < wanted
    async with server(tmp_path) as (hosts, ask), connect_tcp(hosts):
        there = set(re.findall(r"^(\w+)", (await ask("/metrics")).decode(), re.MULTILINE))
    assert wanted - there - OF_LEADERS - OF_TLS - OF_PROMETHEUS == set()


async def test_when_a_certificate_expires_can_be_watched(tmp_path):
    ca = Authority(tmp_path)
    tls = TlsSettings(key_file=str(ca.issue("server.pem")), trust_file=str(ca.file))
    async with server(tmp_path, tls=tls) as (_, ask):
        told = (await ask("/metrics")).decode()
    expires = own_certificate(tls).ends
    assert f'trioquorum_certificate_expires_seconds{{shown_to="clients"}} {expires}\n' in told


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
def test_prometheus_takes_the_rules():
    subprocess.run(["promtool", "check", "rules", MONITORING / "alerts.yaml"], check=True)
