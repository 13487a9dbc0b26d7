"""MIT's Kerberos key distribution center (KDC) on loopback, as the fixtures ``kdc`` and ``realm``."""

import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from signal import SIGCONT, SIGSTOP

import pytest

from tests.kit.launcher import WITHIN_S, free_ports, wait_until

REALM = "KAZOOTEST.ORG"
"""The Kerberos realm of kazoo's tests."""

SERVER, CLIENT = f"zookeeper/127.0.0.1@{REALM}", f"client@{REALM}"
LOCALHOST = f"zookeeper/localhost@{REALM}"
"""Java's client resolves the server's address to a host name, and requests a ticket for that name."""

TRUSTED = "TRUSTED.ORG"
"""A second realm, whose clients the first one trusts."""

TOOLS = ("krb5kdc", "kdb5_util", "kadmin.local", "kinit", "klist", "kdestroy")


def kdc_missing() -> str | None:
    """Return the reason why no KDC can run here, or ``None`` if one can."""
    if all(map(shutil.which, TOOLS)) and find_spec("gssapi") is not None:
        return None
    return "krb5-kdc, krb5-admin-server, krb5-user and trioquorum[kerberos] are not all installed"


needs_kdc = pytest.mark.skipif(kdc_missing() is not None, reason=str(kdc_missing()))


def call(*command: object) -> str:
    return subprocess.run([*map(str, command)], check=True, capture_output=True, text=True, timeout=WITHIN_S).stdout


class Kdc:
    """A running KDC. ``folder`` has its keytabs, and ``variables`` are the environment variables of its realm."""

    def __init__(self, folder: Path, variables: Mapping[str, str], process: subprocess.Popen[bytes]) -> None:
        self.folder = folder
        self.variables = variables
        self._process = process

    def add_keytab(self, name: str, principal: str) -> Path:
        """Give ``principal`` a new key, creating the principal if needed, and add that key to ``NAME.keytab``."""
        call("kadmin.local", "-q", f"addprinc -randkey {principal}")
        call("kadmin.local", "-q", f"ktadd -k {self.folder}/{name}.keytab {principal}")
        return self.folder / f"{name}.keytab"

    def count_logins(self, principal: str, outcome: str) -> int:
        """Return how many requests of ``principal`` for an initial ticket have ended with ``outcome`` in the log."""
        lines = (self.folder / "kdc.log").read_text().splitlines()
        return sum(all(part in line for part in ("AS_REQ", f" {outcome}: ", f" {principal} for")) for line in lines)

    def kinit(self, *options: str) -> None:
        """Replace the cached tickets with a new one for ``CLIENT``."""
        call("kinit", *options, "-kt", self.folder / "client.keytab", CLIENT)

    def format_login_module(self, name: str, principal: str) -> str:
        """Return the JAAS entry for ``principal`` with the keytab ``NAME.keytab``."""
        options = f'useKeyTab=true storeKey=true keyTab="{self.folder}/{name}.keytab" principal="{principal}"'
        return f"com.sun.security.auth.module.Krb5LoginModule required {options};"

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Stop the KDC for the duration of the block."""
        self._process.send_signal(SIGSTOP)
        try:
            os.waitid(os.P_PID, self._process.pid, os.WSTOPPED)
            yield
        finally:
            self._process.send_signal(SIGCONT)


def write_configuration(folder: Path) -> None:
    (port,) = free_ports(1)
    (folder / "krb5.conf").write_text(
        f"[libdefaults]\ndefault_realm = {REALM}\nrdns = false\ndns_canonicalize_hostname = false\n"
        f'qualify_shortname = ""\ndns_lookup_kdc = false\n[realms]\n{REALM} = {{\n kdc = 127.0.0.1:{port}\n}}\n'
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


@contextmanager
def running_kdc(folder: Path) -> Iterator[Kdc]:
    """Run a KDC and set up the environment for its realm, with server and client keytabs in KRB5_TEST_ENV."""
    write_configuration(folder)
    (folder / "kdc.log").touch()
    variables = {
        "KRB5_CONFIG": str(folder / "krb5.conf"),
        "KRB5_KDC_PROFILE": str(folder / "kdc.conf"),
        "KRB5CCNAME": f"FILE:{folder}/tickets",
        "KRB5RCACHEDIR": str(folder),
        "KRB5_TEST_ENV": str(folder),
    }
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        for each in (REALM, TRUSTED):
            call("kdb5_util", "create", "-s", "-r", each, "-P", "secret")
            call("kadmin.local", "-r", each, "-q", f"addprinc -pw shared krbtgt/{REALM}@{TRUSTED}")
        call("kadmin.local", "-r", TRUSTED, "-q", "addprinc -randkey client")
        call("kadmin.local", "-r", TRUSTED, "-q", f"ktadd -k {folder}/trusted.keytab client")
        with subprocess.Popen(["krb5kdc", "-n", "-r", REALM, "-r", TRUSTED]) as process:
            try:
                started = Kdc(folder, variables, process)
                for principal, name in ((SERVER, "server"), (LOCALHOST, "localhost"), (CLIENT, "client")):
                    started.add_keytab(name, principal)
                wait_until("the KDC serves", lambda: "commencing operation" in (folder / "kdc.log").read_text())
                yield started
            finally:
                process.terminate()


@pytest.fixture(scope="module")
def kdc(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kdc]:
    """Run a KDC for a whole module."""
    with running_kdc(tmp_path_factory.mktemp("realm")) as started:
        yield started


@pytest.fixture(scope="module")
def realm(kdc: Kdc) -> Mapping[str, str]:
    """Return the environment variables of the running KDC's realm."""
    return kdc.variables
