"""A secured ensemble is upgraded from the previous release, while clients write and hold locks, and backups run."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp

import pytest

import trioquorum
from tests.compatibility.interop.credentials.certificates import (
    ManualAuthority,
    check_replaced,
    renew_servers,
    turn_on_tls,
)
from tests.compatibility.interop.credentials.deployment import IDS, Deployment, install
from tests.compatibility.interop.credentials.passwords import (
    NEW,
    OLD,
    admitting_servers,
    set_client_passwords,
    set_peer_passwords,
)
from tests.kit.earlier_versions import COMMITS, extract_source
from tests.kit.launcher import MODULE, REPOSITORY, WITHIN_S, checkout_variables
from trioquorum.tools.backup import archive

pytestmark = [pytest.mark.interop, pytest.mark.realtime, pytest.mark.nightly]

CURRENT = trioquorum.__version__
PREVIOUS = next(version for version in COMMITS if version != CURRENT)


def running_versions(deployment):
    _, output, _ = deployment.status()
    return re.findall(r"trioquorum (\d+\.\d+\.\d+)", output)


def back_up(deployment):
    """Run ``backup`` of the deployment's version, and assert that it contains every write acknowledged before."""
    acknowledged = {path for writer in deployment.writers for path in list(writer.acknowledged)}
    folder, source = Path(mkdtemp(dir=deployment.directory)), deployment.source
    command = [sys.executable, *MODULE, "backup", folder, "--ensemble", deployment.ensemble]
    subprocess.run(command, env=os.environ | checkout_variables(source), cwd=source, timeout=WITHIN_S, check=True)
    _, tree = archive.read(folder)
    assert acknowledged <= tree.nodes.keys()


def roll_during_backups(deployment):
    """Do a rolling restart, and take one backup after another until it has finished."""
    with ThreadPoolExecutor(1) as pool:
        roll = pool.submit(deployment.roll)
        while not roll.done():
            back_up(deployment)
        roll.result()


def set_passwords(deployment, first, second=None):
    set_client_passwords(deployment, first, second)
    set_peer_passwords(deployment, first, second)


def replace_ca(deployment, login, old, new):
    """Follow "Replace the CA of the servers", and return the new certificates by id."""
    deployment.distribute("ca.pem", old.file, new.file)
    install(login.trust, old.file, new.file)
    login.context.load_verify_locations(login.trust)
    certificates = renew_servers(deployment, new)
    deployment.distribute("ca.pem", new.file)
    install(login.trust, new.file)
    deployment.roll()
    return certificates


def replace_passwords(deployment, login):
    """Change the clients' and the servers' password together, and return the new login."""
    old_writers, new_login = deployment.running_writers(), replace(login, sasl=("billing", NEW))
    set_passwords(deployment, OLD, NEW)
    deployment.roll()
    deployment.start_writers(new_login)
    set_passwords(deployment, NEW, OLD)
    deployment.roll()
    deployment.stop_writers(old_writers)
    set_passwords(deployment, NEW)
    deployment.roll()
    return new_login


def test_upgrade_rollback_and_new_credentials_keep_writes_and_locks(tmp_path, tmp_path_factory, record_property):
    sources = {PREVIOUS: extract_source(PREVIOUS, tmp_path_factory.mktemp("previous")), CURRENT: REPOSITORY}
    old_ca, new_ca = ManualAuthority(tmp_path, "old"), ManualAuthority(tmp_path, "new")
    with Deployment(tmp_path) as deployment:
        login, old_certificates = turn_on_tls(deployment, old_ca)
        login = replace(login, sasl=("billing", OLD), owner=("sasl", "billing"))
        set_passwords(deployment, OLD)
        deployment.source = sources[PREVIOUS]
        deployment.start(login)
        assert running_versions(deployment) == [PREVIOUS] * len(IDS)

        for version in (CURRENT, PREVIOUS, CURRENT):
            deployment.source = sources[version]
            roll_during_backups(deployment)
            assert running_versions(deployment) == [version] * len(IDS)

        new_certificates = replace_ca(deployment, login, old_ca, new_ca)
        deployment.finish(replace_passwords(deployment, login))
        check_replaced(deployment.election_ports, old_certificates[1], new_certificates[1])
        assert not admitting_servers(deployment, login)
        record_property("acknowledged writes", sum(len(writer.acknowledged) for writer in deployment.writers))
