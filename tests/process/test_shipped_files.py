"""The container image, the Kubernetes manifest and the systemd unit keep the promises of ``deploying.md``."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_image_installs_every_runtime_extra():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    installed = re.search(r"/source\[(.*)\]", (ROOT / "ops/container/Containerfile").read_text())[1].split(",")
    assert {"keystores", "snappy", "kerberos"} <= set(installed) <= set(extras)


def test_kubernetes_does_not_pull_the_image_from_a_public_registry():
    manifest = (ROOT / "ops/container/kubernetes.yaml").read_text()
    assert re.search(r"image: localhost/\S+\n +imagePullPolicy: IfNotPresent\n", manifest)


def test_systemd_never_stops_restarting_the_server():
    unit_section = (ROOT / "ops/systemd/trioquorum.service").read_text().partition("[Service]")[0]
    assert "StartLimitIntervalSec=0" in unit_section.splitlines()
