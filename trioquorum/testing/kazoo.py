"""Stands in for ``kazoo.testing``: the same test cases, with servers inside the test's process and no Java.

::

    from trioquorum.testing.kazoo import KazooTestCase  # was: from kazoo.testing import KazooTestCase
"""

import atexit
import logging
import os
import tempfile
import unittest
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar, Final, Protocol

import msgspec
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException
from kazoo.protocol.connection import _CONNECTION_DROP, _SESSION_EXPIRED
from kazoo.protocol.states import KazooState

from trioquorum.testing.zookeeper import ZooKeeper

# The servers behind ``trioquorum.testing.kazoo``: one ensemble for a process, configured by the same variables.

SUPER_DIGEST: Final = "super:D/InIHSb7yEEbrWz8b9l71RjZJU="
"""Of the password ``test``."""

SASL_USERS: Final = {"super": "super_secret", "jaasuser": "jaas_password"}
PEERS: Final = 3


class Wanted(msgspec.Struct, frozen=True):
    """What the environment asks for."""

    peers: int
    observers: int
    local_sessions: bool
    sasl: bool

    @classmethod
    def now(cls) -> "Wanted":
        """As the variables are at this moment; tests of SASL change them."""
        get = os.environ.get
        size, first_observer = int(get("ZOOKEEPER_CLUSTER_SIZE", PEERS)), int(get("ZOOKEEPER_OBSERVER_START_ID", -1))
        observers = size - first_observer + 1 if 0 < first_observer <= size else 0
        return cls(
            peers=size - observers,
            observers=observers,
            local_sessions=get("ZOOKEEPER_LOCAL_SESSION_RO", "false") == "true",
            sasl=get("ZOOKEEPER_JAAS_AUTH") == "digest",
        )

    def settings(self) -> dict[str, Any]:
        """Those of the servers."""
        return {
            "sync_limit_ticks": 50,  # kazoo's tests stop servers and part none; some hold the interpreter for seconds
            "reconfig_enabled": True,
            "read_only_enabled": True,
            "container_check_interval_ms": 1000,
            "local_sessions": self.local_sessions,
            "local_sessions_upgrading": self.local_sessions,
            "super_digest": SUPER_DIGEST,
            "auth": {"sasl_users": SASL_USERS} if self.sasl else {},
        }


class Server:
    """One server of a cluster."""

    def __init__(self, cluster: "Cluster", number: int) -> None:
        self._cluster = cluster
        self._number = number

    @property
    def _zookeeper(self) -> ZooKeeper:
        return self._cluster.zookeeper

    @property
    def address(self) -> str:
        """``host:port``."""
        return self._zookeeper.hosts.split(",")[self._number - 1]

    @property
    def secure_address(self) -> str:
        """``host:port`` for TLS."""
        self._cluster.speak_tls()
        return self._zookeeper.secure_hosts.split(",")[self._number - 1]

    @property
    def client_port(self) -> int:
        """The port of ``address``."""
        return int(self.address.rpartition(":")[2])

    @property
    def running(self) -> bool:
        """Whether it was started and not stopped since."""
        return self._number in self._zookeeper.running

    def run(self) -> None:
        """Start it if it does not run; it has the data that it had."""
        if not self.running:
            self._zookeeper.start(self._number)

    def stop(self) -> None:
        """Stop it."""
        self._zookeeper.stop(self._number)

    def destroy(self) -> None:
        """Stop it and forget its data."""
        self._zookeeper.stop(self._number)
        self._zookeeper.wipe(self._number)

    reset = destroy

    def get_logs(self, num_lines: int = 100) -> list[str]:
        """Nothing: the servers write to the test's own log."""
        del num_lines
        return []


class Cluster:
    """An ensemble as kazoo's tests know it; its servers are numbered from 0."""

    def __init__(self, wanted: Wanted) -> None:
        self.wanted = wanted
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        self._client_keys: dict[str, bytes] = {}
        self.zookeeper = self._make(wanted.settings())

    def _make(self, settings: dict[str, Any]) -> ZooKeeper:
        return ZooKeeper(self.wanted.peers, settings, observers=self.wanted.observers)

    def __getitem__(self, index: int) -> Server:
        return Server(self, self.zookeeper.peers[index])

    def __iter__(self) -> Iterator[Server]:
        return (Server(self, number) for number in self.zookeeper.peers)

    def start(self) -> None:
        """Start every server that does not run; returns when they serve."""
        if len(self.zookeeper.running) < len(self.zookeeper.peers):
            self.zookeeper.start()

    def stop(self) -> None:
        """Stop all, with their data."""
        self.zookeeper.stop()

    def terminate(self) -> None:
        """Stop all, and forget their data."""
        self.zookeeper.stop()
        self.zookeeper.wipe()

    reset = terminate

    def close(self) -> None:
        """Leave nothing behind."""
        self.zookeeper.close()
        if self._folder is not None:
            self._folder.cleanup()

    def check(self) -> None:
        """``ZooKeeper.check``."""
        self.zookeeper.check()

    def load(self, tree: Mapping[str, bytes]) -> None:
        """``ZooKeeper.load``."""
        self.zookeeper.load(tree)

    def expire(self, client: object) -> None:
        """``ZooKeeper.expire``."""
        self.zookeeper.expire(client)

    def get_logs(self) -> list[str]:
        """See ``Server.get_logs``."""
        return []

    def speak_tls(self) -> None:
        """Give every server a port for TLS, which tests that need none do not wait for."""
        if self._folder is not None:
            return
        import trustme  # What kazoo.testing needs for that is heavier.

        authority = trustme.CA()
        pair = authority.issue_cert("localhost", "127.0.0.1")
        self._folder = tempfile.TemporaryDirectory(prefix="trioquorum-tls-")
        key, trust = Path(self._folder.name, "server.pem"), Path(self._folder.name, "trust.pem")
        key.write_bytes(pair.private_key_and_cert_chain_pem.bytes())
        trust.write_bytes(authority.cert_pem.bytes())
        client = authority.issue_cert("client@localhost", common_name="client")
        self._client_keys = {
            "client_key": client.private_key_pem.bytes(),
            "client_cert": b"".join(each.bytes() for each in client.cert_chain_pems),
            "ca_cert": trust.read_bytes(),
        }
        ran = bool(self.zookeeper.running)
        self.zookeeper.close()
        tls = {"key_file": str(key), "trust_file": str(trust)}
        self.zookeeper = self._make(self.wanted.settings() | {"tls": tls})
        if ran:
            self.zookeeper.start()

    def get_ssl_client_configuration(self) -> dict[str, bytes]:
        """PEM texts that a client needs for TLS: ``client_key``, ``client_cert`` and ``ca_cert``."""
        self.speak_tls()
        return self._client_keys


_clusters: Final[list[Cluster]] = []


def cluster_of_environment() -> Cluster:
    """The cluster of this process; another one, when the environment asks for something else than before."""
    wanted = Wanted.now()
    if not _clusters or _clusters[-1].wanted != wanted:
        _close()
        _clusters.append(Cluster(wanted))
    return _clusters[-1]


@atexit.register
def _close() -> None:
    while _clusters:
        _clusters.pop().close()


__all__ = ["KazooTestCase", "KazooTestHarness"]

NOTICE_S: Final = 5.0
RECONNECT_S: Final = 15.0


class _Event(Protocol):
    """An event of whichever handler a client has."""

    def set(self) -> object:
        """As ``threading.Event``."""

    def is_set(self) -> bool:
        """As ``threading.Event``."""

    def wait(self, timeout: float | None = None) -> object:
        """As ``threading.Event``."""


class KazooTestHarness(unittest.TestCase):
    """Call ``setup_zookeeper`` and ``teardown_zookeeper``; between them ``client`` has a tree of its own.

    ``cluster`` has the servers, one and the same for all tests of a process: as many as ZOOKEEPER_CLUSTER_SIZE says,
    or three. Whatever was stopped runs again for the next test.
    """

    DEFAULT_CLIENT_TIMEOUT: ClassVar = 15

    def __init__(self, *args: Any, **kw: Any) -> None:
        super().__init__(*args, **kw)
        self.client: Any = None
        self.hosts = ""
        self._clients: list[Any] = []

    @property
    def cluster(self) -> Cluster:
        """The servers, by number from 0."""
        return cluster_of_environment()

    @property
    def servers(self) -> str:
        """Where they are, without the chroot of ``hosts``."""
        return ",".join(server.address for server in self.cluster)

    @property
    def secure_servers(self) -> str:
        """Where they speak TLS."""
        return ",".join(server.secure_address for server in self.cluster)

    def log(self, level: int, msg: str, *args: Any, **kwargs: Any) -> None:
        """Write to the test's log."""
        logging.getLogger(__name__).log(level, msg, *args, **kwargs)

    def setup_zookeeper(self, **client_options: Any) -> None:
        """Start what does not run, and ``client`` in an empty tree."""
        self.cluster.start()
        chroot = f"/kazootests{uuid.uuid4().hex}"
        self.cluster.load({chroot: b""})
        self.hosts = (self.secure_servers if client_options.get("use_ssl") else self.servers) + chroot
        self.client = self._get_client(**client_options)
        self.client.start()

    def teardown_zookeeper(self) -> None:
        """Stop every client that the test made here."""
        while self._clients:
            client = self._clients.pop()
            try:
                client.stop()
            except KazooException:
                logging.getLogger(__name__).exception("a client could not be stopped")
            finally:
                client.close()
        self.client = None
        self.cluster.check()

    def _get_nonchroot_client(self) -> Any:
        return self._register(KazooClient(self.servers))

    def _get_client(self, **client_options: Any) -> Any:
        return self._register(KazooClient(self.hosts, **{"timeout": self.DEFAULT_CLIENT_TIMEOUT} | client_options))

    def _register(self, client: Any) -> Any:
        self._clients.append(client)
        return client

    def lose_connection(self, event_factory: Callable[[], _Event]) -> None:
        """Break the connection of ``client``; returns when it has another one."""
        self._interrupt(lambda: self.client._call(_CONNECTION_DROP, None), KazooState.SUSPENDED, event_factory)

    def expire_session(self, event_factory: Callable[[], _Event]) -> None:
        """End the session of ``client``, with its ephemerals; returns when it has another one."""
        session = self.client.client_id

        def expire() -> None:
            # The client is told first: it would see a lost connection before, which tests do not expect.
            self.client._call(_SESSION_EXPIRED, None)
            with suppress(ValueError):  # a session that one server alone knew is gone with the connection
                self.cluster.expire(session[0])

        self._interrupt(expire, KazooState.LOST, event_factory)

    def _interrupt(self, interrupt: Callable[[], object], expected: str, event_factory: Callable[[], _Event]) -> None:
        lost, back = event_factory(), event_factory()

        def listen(state: str) -> bool | None:
            if state == expected:
                lost.set()
            elif state == KazooState.CONNECTED and lost.is_set():
                back.set()
                return True  # kazoo forgets a listener that says so
            return None

        self.client.add_listener(listen)
        interrupt()
        lost.wait(NOTICE_S)
        self.assertTrue(lost.is_set(), f"the client did not become {expected} within {NOTICE_S:g} s")
        back.wait(RECONNECT_S)
        self.assertTrue(back.is_set(), f"the client did not connect again within {RECONNECT_S:g} s")
        # The server that it found may not have heard yet of what has ended at the leader.
        self.client.retry(self.client.sync, "/")


class KazooTestCase(KazooTestHarness):
    """Each test finds a started ``client``; the servers forget everything behind the last test of the class."""

    def setUp(self) -> None:
        """Start."""
        self.setup_zookeeper()

    def tearDown(self) -> None:
        """Stop the clients."""
        self.teardown_zookeeper()

    @classmethod
    def tearDownClass(cls) -> None:
        """Stop the servers."""
        cluster_of_environment().terminate()
