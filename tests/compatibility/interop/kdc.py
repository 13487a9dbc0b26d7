"""MIT's Kerberos key distribution center (KDC) on loopback, as the fixture ``realm``."""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.kit.launcher import free_ports

REALM = "KAZOOTEST.ORG"
"""The Kerberos realm of kazoo's tests."""

SERVER, CLIENT = f"zookeeper/127.0.0.1@{REALM}", f"client@{REALM}"
LOCALHOST = f"zookeeper/localhost@{REALM}"
"""Java's client resolves the server's address to a host name, and requests a ticket for that name."""

TRUSTED = "TRUSTED.ORG"
"""A second realm, whose clients the first one trusts."""

TOOLS = ("krb5kdc", "kdb5_util", "kadmin.local", "kinit")

needs_kdc = pytest.mark.skipif(
    not all(map(shutil.which, TOOLS)) or find_spec("gssapi") is None,
    reason="krb5-kdc, krb5-admin-server, krb5-user and trioquorum[kerberos] are not all installed",
)


@pytest.fixture(scope="module")
def realm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mapping[str, str]]:
    """Run a KDC and set up the environment for its realm, with server and client keytabs in KRB5_TEST_ENV."""
    folder = tmp_path_factory.mktemp("realm")
    (port,) = free_ports(1)
    (folder / "krb5.conf").write_text(
        f"[libdefaults]\ndefault_realm = {REALM}\nrdns = false\ndns_canonicalize_hostname = false\n"
        f"dns_lookup_kdc = false\n[realms]\n{REALM} = {{\n kdc = 127.0.0.1:{port}\n}}\n"
        f"{TRUSTED} = {{\n kdc = 127.0.0.1:{port}\n}}\n"
    )
    # Packages that were unpacked somewhere else have their modules there too.
    modules = next(Path(shutil.which("krb5kdc") or "").parents[1].glob("lib/*/krb5/plugins/kdb"))
    (folder / "kdc.conf").write_text(
        f"[kdcdefaults]\nkdc_listen = 127.0.0.1:{port}\nkdc_tcp_listen = 127.0.0.1:{port}\n[realms]\n{REALM} = {{\n"
        f" database_name = {folder}/principal\n key_stash_file = {folder}/stash\n acl_file = {folder}/acl\n"
        f" default_principal_flags = +postdateable\n}}\n{TRUSTED} = {{\n database_name = {folder}/trusted\n"
        f" key_stash_file = {folder}/trusted.stash\n}}\n[dbmodules]\n db_module_dir = {modules}\n"
        f"[logging]\nkdc = FILE:{folder}/kdc.log\n"
    )
    more = {
        "KRB5_CONFIG": str(folder / "krb5.conf"),
        "KRB5_KDC_PROFILE": str(folder / "kdc.conf"),
        "KRB5CCNAME": f"FILE:{folder}/tickets",
        "KRB5RCACHEDIR": str(folder),
        "KRB5_TEST_ENV": str(folder),
    }
    environment = os.environ | more

    (folder / "kdc.log").touch()

    def call(*command: str) -> None:
        subprocess.run(command, env=environment, check=True, capture_output=True, timeout=60)

    call("kdb5_util", "create", "-s", "-r", REALM, "-P", "secret")
    for principal, name in ((SERVER, "server"), (LOCALHOST, "localhost"), (CLIENT, "client")):
        call("kadmin.local", "-q", f"addprinc -randkey {principal}")
        call("kadmin.local", "-q", f"ktadd -k {folder}/{name}.keytab {principal}")
    call("kdb5_util", "create", "-s", "-r", TRUSTED, "-P", "secret")
    for each in (REALM, TRUSTED):
        call("kadmin.local", "-r", each, "-q", f"addprinc -pw shared krbtgt/{REALM}@{TRUSTED}")
    call("kadmin.local", "-r", TRUSTED, "-q", "addprinc -randkey client")
    call("kadmin.local", "-r", TRUSTED, "-q", f"ktadd -k {folder}/trusted.keytab client")
    with subprocess.Popen(["krb5kdc", "-n", "-r", REALM, "-r", TRUSTED], env=environment) as centre:
        ends_at = time.monotonic() + 20
        while "commencing operation" not in (folder / "kdc.log").read_text() and time.monotonic() < ends_at:
            time.sleep(0.05)
        previous = {name: os.environ.get(name) for name in more}
        os.environ.update(more)
        try:
            yield more
        finally:
            for name, value in previous.items():
                os.environ.pop(name)
                if value is not None:
                    os.environ[name] = value
            centre.terminate()
