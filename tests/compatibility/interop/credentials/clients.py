"""Clients that write continuously in one session: ours and kazoo, which each hold a lock, and ZooKeeper's Java client.

Each library has a context manager that yields a function for one write. The function returns the path of the new znode,
or nothing after a connection loss. It raises an exception once the session or the lock is lost.
"""

import shutil
import ssl
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import kazoo.exceptions
import pytest
from kazoo.client import KazooClient
from kazoo.retry import KazooRetry
from kazoo.security import make_acl

from tests.kit.launcher import SMALL_JVM, WITHIN_S, java_command, java_missing, wait_until
from trioquorum.client import Acl, Perm
from trioquorum.client.blocking import Client, Lock
from trioquorum.errors import ConnectionLoss

JOBS = "/jobs"
WRITE_INTERVAL_S = 0.15
SESSION_TIMEOUT_MS = 30_000
JAAS_MODULE = "org.apache.zookeeper.server.auth.DigestLoginModule required"

needs_java = pytest.mark.skipif(bool(java_missing()) or not shutil.which("javac"), reason="needs ZooKeeper and a JDK")


@dataclass(frozen=True)
class Login:
    """The credentials of a client."""

    trust: Path | None = None
    certificate: Path | None = None
    sasl: tuple[str, str] | None = None
    digests: tuple[str, ...] = ()
    kerberos: bool = False
    """kazoo presents a Kerberos ticket instead of the certificate."""
    owner: tuple[str, str] = ("world", "anyone")
    """The identity in the client's default ACL."""

    @cached_property
    def context(self):
        """The SSL context of our client. As in an application, the files are read only once."""
        context = self.trust and ssl.create_default_context(cafile=self.trust)
        if self.certificate:
            context.load_cert_chain(self.certificate)
        return context


@contextmanager
def connect(hosts, login):
    """Yield our blocking client, authenticated with ``login``."""
    options = {"tls": login.context, "sasl": login.sasl, "default_acl": [Acl(Perm.ALL, *login.owner)]}
    with Client(hosts, session_timeout_ms=SESSION_TIMEOUT_MS, renew=False, **options) as client:
        for digest in login.digests:
            client.add_auth("digest", digest.encode())
        yield client


@contextmanager
def connect_kazoo(hosts, login):
    """Yield a kazoo client that has begun to connect with ``login``."""
    options = {"auth_data": [("digest", each) for each in login.digests]}
    if login.trust:
        options |= {"use_ssl": True, "ca": login.trust, "certfile": login.certificate, "keyfile": login.certificate}
    if login.sasl:
        options["sasl_options"] = {"mechanism": "DIGEST-MD5", "username": login.sasl[0], "password": login.sasl[1]}
    if login.kerberos:
        options |= {"sasl_options": {"mechanism": "GSSAPI"}, "certfile": None, "keyfile": None}
    retry, acl = KazooRetry(max_tries=-1, max_delay=0.5), [make_acl(*login.owner, all=True)]
    client = KazooClient(hosts, SESSION_TIMEOUT_MS / 1000, connection_retry=retry, default_acl=acl, **options)
    try:
        client.start_async()
        yield client
    finally:
        client.stop()
        client.close()


@contextmanager
def write_with_ours(hosts, login, directory):
    with connect(hosts, login) as client, Lock(client, f"/{directory.name}") as held:

        def write():
            held.check()
            with suppress(ConnectionLoss):
                return client.create(f"{JOBS}/ours-", b"", sequence=True)

        yield write


@contextmanager
def write_with_kazoo(hosts, login, directory):
    with connect_kazoo(hosts, login) as client:
        wait_until("kazoo is connected", lambda: client.connected)
        lock = client.Lock(f"/{directory.name}")
        assert lock.acquire(timeout=WITHIN_S), "too slow"

        def write():
            with suppress(kazoo.exceptions.ConnectionLoss):
                assert client.exists_async(f"{lock.path}/{lock.node}").get(timeout=WITHIN_S), "kazoo lost its lock"
                return client.create_async(f"{JOBS}/kazoo-", sequence=True).get(timeout=WITHIN_S)

        yield write


@contextmanager
def write_with_java(hosts, login, directory):
    directory.mkdir()
    properties = {}
    if login.trust:
        properties["zookeeper.client.secure"] = "true"
        properties["zookeeper.clientCnxnSocket"] = "org.apache.zookeeper.ClientCnxnSocketNetty"
        properties["zookeeper.ssl.trustStore.location"] = login.trust
    if login.certificate:
        properties["zookeeper.ssl.keyStore.location"] = login.certificate
    if login.sasl:
        jaas = properties["java.security.auth.login.config"] = directory / "jaas.conf"
        jaas.write_text(f'Client {{ {JAAS_MODULE} username="{login.sasl[0]}" password="{login.sasl[1]}"; }};')
    classes = directory.parent
    command = java_command(classes, "Writer", properties)
    if not (classes / "Writer.class").exists():
        options = [*(f"-J{each}" for each in SMALL_JVM), "-proc:none", "-cp", command[command.index("-cp") + 1]]
        source = Path(__file__).with_name("Writer.java")
        subprocess.run(["javac", *options, "-d", classes, source], check=True, timeout=WITHIN_S)
    with ExitStack() as stack:
        log = stack.enter_context((directory / "log").open("w"))
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
        java = stack.enter_context(subprocess.Popen([*command, hosts, str(SESSION_TIMEOUT_MS)], text=True, **streams))
        stack.callback(java.kill)

        def write():
            print(f"{JOBS}/java-", file=java.stdin, flush=True)
            line = java.stdout.readline()
            assert line, f"the Java client has exited, see {log.name}"
            return line.strip()

        yield write


class Writer(threading.Thread):
    """A thread that writes until it is stopped or fails. ``session`` comes from a ``write_with_...`` function."""

    def __init__(self, name, session):
        super().__init__(name=name, daemon=True)
        self.acknowledged = []
        self.error = None
        self.stopping = threading.Event()
        self._session = session
        self._wakeup = threading.Event()

    def run(self):
        try:
            with self._session as write:
                while not self.stopping.is_set():
                    if path := write():
                        self.acknowledged.append(path)
                    self._wakeup.wait(WRITE_INTERVAL_S)
        except Exception as error:  # noqa: BLE001 - check_progress raises it in the test's thread.
            self.error = error

    def check_progress(self):
        """Assert that a write which starts after this call succeeds."""
        in_flight = len(self.acknowledged) + 1
        self._wakeup.set()
        wait_until(f"{self.name} writes", lambda: len(self.acknowledged) > in_flight or not self.is_alive())
        self._wakeup.clear()
        if not self.is_alive():
            raise AssertionError(f"{self.name} has failed") from self.error

    def stop(self, timeout_s=WITHIN_S):
        self.stopping.set()
        self.join(timeout_s)
