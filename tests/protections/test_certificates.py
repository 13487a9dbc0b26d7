"""Every certificate of a running server is renewed and outlived, and its expiry metric follows without a handshake."""

import re
import socket
import ssl
from typing import get_args
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import msgspec
import pytest

from tests.kit.certificates import Authority
from tests.kit.launcher import HOST, WITHIN_S, free_ports, wait_until
from tests.kit.processes import Ensemble
from tests.kit.samples import sample
from trioquorum.config.peers_toml import Tables
from trioquorum.system.clocks import wall_clock_ms

pytestmark = [pytest.mark.realtime, pytest.mark.timeout(300)]

KEY_SETTINGS = [
    (table.name, name)
    for table in msgspec.structs.fields(Tables)
    for kind in get_args(table.type) or [table.type]
    for name in getattr(kind, "__struct_fields__", ())
    if name.endswith("key_file")
]
"""Every setting that names a certificate, as a pair of table and key."""

AUDIENCES = {
    ("tls", "key_file"): ("clients", "admin clients"),
    ("peer_tls", "key_file"): ("peers",),
    ("peer_tls", "calls_key_file"): ("called peers",),
    ("options", "certificate"): ("wss peers",),
}
"""The values of the metric's label ``shown_to`` for each certificate."""

FIRST_LIFETIME_S = 8
YEAR_S = 365 * 86400


def issue_all(authority, folder, certificates, ends):
    """Write the certificates, each with its own expiry from ``ends`` on, and return the expected metrics."""
    expected = {}
    for offset, (table, name) in enumerate(certificates):
        pem = authority.issue("new.pem", ends=ends + offset).read_text()
        if table == "options":  # The options get the key in a separate file.
            key, begin, rest = pem.partition("-----BEGIN CERTIFICATE")
            (folder / "options.key").write_text(key)
            pem = begin + rest
        (folder / f"{table}.{name}").write_text(pem)
        expected |= dict.fromkeys(AUDIENCES[table, name], ends + offset)
    return expected


def expiry_metrics(admin_port):
    """Return the expiry times by audience. The admin port's certificate is not verified, since it may have expired."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        with build_opener(ProxyHandler({}), HTTPSHandler(context=context)).open(
            f"https://{HOST}:{admin_port}/metrics", timeout=WITHIN_S
        ) as response:
            text = response.read().decode()
    except OSError:
        return {}
    found = re.findall(r'^trioquorum_certificate_expires_seconds\{shown_to="(.*)"\} (\d+)', text, re.MULTILINE)
    return {audience: int(ends) for audience, ends in found}


def presented_expiry(context, port):
    """Verify the certificate at ``port``, and return its expiry time."""
    with socket.create_connection((HOST, port), 30) as plain, context.wrap_socket(plain, server_hostname=HOST) as tls:
        return ssl.cert_time_to_seconds(tls.getpeercert()["notAfter"])


@pytest.mark.daily
@pytest.mark.parametrize(
    ("scheme", "with_options"), sample([("tcp", False), ("wss", False), ("wss", True)], long=[("wss", True)])
)
def test_certificates_are_renewed_and_outlived(tmp_path, scheme, with_options):
    authority, (admin_port, secure_port) = Authority(tmp_path), free_ports(2)
    tables = {table: f"[{table}]\ntrust_file = '{authority.file}'\n" for table, _ in KEY_SETTINGS}
    for table, name in KEY_SETTINGS:
        tables[table] += f"{name} = '{tmp_path / f'{table}.{name}'}'\n"
    certificates, options = KEY_SETTINGS, []
    if with_options:
        certificates = [*certificates, ("options", "certificate")]
        options = ["--link-certificate", tmp_path / "options.certificate", "--link-key", tmp_path / "options.key"]

    with Ensemble(tmp_path, 2, extra="".join(tables.values()), scheme=scheme) as ensemble:
        with ensemble.config.open("a") as file:  # The last table is that of peer 2.
            file.write(f'admin = "https://{HOST}:{admin_port}"\nsecure_client = "tls://{HOST}:{secure_port}"\n')
        old = issue_all(authority, tmp_path, certificates, wall_clock_ms() // 1000 + FIRST_LIFETIME_S)
        ensemble.start(2, options=options)
        wait_until("the metrics show the first certificates", lambda: expiry_metrics(admin_port) == old)

        # Peer 2 is alone, so no peer or client causes a handshake.
        new = issue_all(authority, tmp_path, certificates, wall_clock_ms() // 1000 + YEAR_S)
        wait_until("the metrics show the renewed certificates", lambda: expiry_metrics(admin_port) == new)
        wait_until("the first certificates have expired", lambda: wall_clock_ms() / 1000 > max(old.values()) + 1)

        client = authority.client(authority.issue("client.pem"))
        assert presented_expiry(client, secure_port) == new["clients"]
        assert presented_expiry(client, admin_port) == new["admin clients"]
        assert presented_expiry(client, ensemble.election_ports[2]) == new["wss peers" if with_options else "peers"]
        # The peer with the higher id opens the election link, so this needs its outbound certificate too.
        ensemble.start(1, options=options)
        ensemble.wait_serving()
