"""Static checks of the container files and the systemd units.

``tests.compatibility.interop.containers`` runs them every night.
"""

import re
import tomllib
from pathlib import Path

import pytest
import yaml

from tests.compatibility.interop.containers.manifests import read_manifests

ROOT = Path(__file__).parents[3]


def test_image_installs_every_runtime_extra():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    installed = re.search(r"/source\[(.*)\]", (ROOT / "ops/container/Containerfile").read_text())[1].split(",")
    assert {"keystores", "snappy", "kerberos"} <= set(installed) <= set(extras)


@pytest.mark.parametrize("manifest", read_manifests(), ids=lambda manifest: manifest.name)
def test_kubernetes_does_not_pull_the_image_from_a_public_registry(manifest):
    assert re.search(r"image: localhost/\S+.*\n +imagePullPolicy: IfNotPresent\n", manifest.text)


def test_image_has_the_entry_point_at_the_path_of_zookeepers_image():
    last_stage = (ROOT / "ops/container/Containerfile").read_text().rpartition("\nFROM ")[2]
    assert "RUN ln -s /entrypoint /docker-entrypoint.sh" in last_stage.splitlines()


def test_image_has_git_for_deploy():
    last_stage = (ROOT / "ops/container/Containerfile").read_text().rpartition("\nFROM ")[2]
    assert "git" in re.search(r"apt-get install (.*)", last_stage)[1].split()


def test_image_has_the_user_and_the_directory_variables_of_zookeepers_image():
    """Without the variables, a script would write its files elsewhere, and each member would run standalone."""
    last_stage = (ROOT / "ops/container/Containerfile").read_text().rpartition("\nFROM ")[2]
    assert re.search(r"(?m)^RUN .*useradd --uid 1000 .* zookeeper$", last_stage)
    defaults = re.findall(r"\$\{(ZOO_\w+_DIR):-(/\w+)}", (ROOT / "ops/container/entrypoint").read_text())
    assert dict(re.findall(r" (ZOO_\w+)=(\S+)", last_stage)) == dict(defaults) != {}


def test_user_1000_keeps_the_group_that_it_had_without_an_entry():
    """With ``--user 1000``, volumes and keys may be accessible only through group 0."""
    assert "useradd --uid 1000 --gid 0 --groups zookeeper " in (ROOT / "ops/container/Containerfile").read_text()


def test_systemd_never_stops_restarting_the_server():
    unit_section = (ROOT / "ops/systemd/trioquorum.service").read_text().partition("[Service]")[0]
    assert "StartLimitIntervalSec=0" in unit_section.splitlines()


def test_build_context_excludes_the_history_and_everything_that_git_ignores():
    excluded = set((ROOT / ".dockerignore").read_text().splitlines())
    ignored = {f"**/{pattern.rstrip('/')}" for pattern in (ROOT / ".gitignore").read_text().split()}
    assert ignored | {".git"} <= excluded


def test_image_build_copies_every_file_that_pyproject_names():
    lines = re.findall(r"^COPY (.*) /source\S*$", (ROOT / "ops/container/Containerfile").read_text(), re.MULTILINE)
    copied = " ".join(lines).split()
    assert [source for source in copied if not (ROOT / source).exists()] == []
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    hatch = pyproject["tool"]["hatch"]
    wheel = hatch["build"]["targets"]["wheel"]
    hooks = [section["hooks"]["custom"]["path"] for section in (hatch["metadata"], wheel)]
    needed = [*hooks, *wheel["packages"], *pyproject["project"]["license-files"]]
    assert [path for path in needed if not any(map(Path(path).is_relative_to, copied))] == []


def test_every_compose_service_has_the_health_check():
    shared, _, services = (ROOT / "ops/container/compose.yaml").read_text().partition("\nservices:\n")
    assert re.search(r"^  healthcheck:.*\n    test: zkServer.sh status$", shared, re.MULTILINE)
    assert re.findall(r"^  \w+:\n(.*)", services, re.MULTILINE) == ["    <<: *peer"] * 3


def test_compose_services_keep_their_client_port_if_an_override_sets_further_settings():
    for service in yaml.safe_load((ROOT / "ops/container/compose.yaml").read_text())["services"].values():
        assert "ZOO_CFG_EXTRA" not in service["environment"]
        assert "clientPort=2181" in service["environment"]["ZOO_SERVERS"].split()


@pytest.mark.parametrize("manifest", read_manifests(), ids=lambda manifest: manifest.name)
def test_manifest_has_the_settings_of_the_restricted_pod_security_level(manifest):
    required = (
        "runAsNonRoot: true",
        "seccompProfile: {type: RuntimeDefault}",
        "allowPrivilegeEscalation: false",
        "capabilities: {drop: [ALL]}",
    )
    assert [setting for setting in required if setting not in manifest.text] == []


def test_required_compose_variables_have_an_error_message():
    """Without a message, podman-compose 1.0 leaves the reference unexpanded, so that its text becomes the secret."""
    messages = re.findall(r"\$\{\w+:\?(.*?)}", (ROOT / "ops/container/embedded/compose.yaml").read_text())
    assert messages
    assert all(messages)
