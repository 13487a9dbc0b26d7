"""An ensemble with TLS and passwords is upgraded from the previous release, while its clients write and hold locks."""

import re
from dataclasses import replace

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
from tests.kit.launcher import REPOSITORY

pytestmark = [pytest.mark.interop, pytest.mark.realtime, pytest.mark.nightly]

CURRENT = trioquorum.__version__
PREVIOUS = next(version for version in COMMITS if version != CURRENT)


def running_versions(deployment):
    _, output, _ = deployment.status()
    return re.findall(r"trioquorum (\d+\.\d+\.\d+)", output)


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
            deployment.roll()
            assert running_versions(deployment) == [version] * len(IDS)

        new_certificates = replace_ca(deployment, login, old_ca, new_ca)
        deployment.finish(replace_passwords(deployment, login))
        check_replaced(deployment.election_ports, old_certificates[1], new_certificates[1])
        assert not admitting_servers(deployment, login)
        record_property("acknowledged writes", sum(len(writer.acknowledged) for writer in deployment.writers))
