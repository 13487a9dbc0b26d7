"""A drop-in replacement for ``kazoo.testing``: the same test cases, with in-process servers and no Java.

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
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final, Protocol

import msgspec

from trioquorum.testing.zookeeper import ZooKeeper

try:
    from kazoo.client import KazooClient
    from kazoo.exceptions import KazooException
    from kazoo.protocol.connection import _CONNECTION_DROP, _SESSION_EXPIRED
    from kazoo.protocol.states import KazooState
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}; run pip install 'trioquorum[testing]'", name=error.name) from None

# One ensemble per process, configured by the same environment variables as ``kazoo.testing``.

SUPER_DIGEST: Final = "super:D/InIHSb7yEEbrWz8b9l71RjZJU="
"""The superuser digest for the password ``test``."""

SASL_USERS: Final = {"super": "super_secret", "jaasuser": "jaas_password"}
PEERS: Final = 3


class ClusterSpec(msgspec.Struct, frozen=True):
    """The cluster configuration that the environment variables request."""

    peers: int
    observers: int
    local_sessions: bool
    sasl: bool

    @classmethod
    def now(cls) -> "ClusterSpec":
        """Read the current environment; kazoo's SASL tests change it."""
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
        """Return the server settings for this configuration."""
        return {
            "sync_limit_ticks": 50,  # kazoo's tests never partition, and some hold the GIL for seconds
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
        """The server's ``host:port``."""
        return self._zookeeper.hosts.split(",")[self._number - 1]

    @property
    def secure_address(self) -> str:
        """The server's ``host:port`` for TLS."""
        self._cluster.enable_tls()
        return self._zookeeper.secure_hosts.split(",")[self._number - 1]

    @property
    def client_port(self) -> int:
        """The port of ``address``."""
        return int(self.address.rpartition(":")[2])

    @property
    def running(self) -> bool:
        """Whether the server is running."""
        return self._number in self._zookeeper.running

    def run(self) -> None:
        """Start the server with its previous data, unless it is running."""
        if not self.running:
            self._zookeeper.start(self._number)

    def stop(self) -> None:
        """Stop the server."""
        self._zookeeper.stop(self._number)

    def destroy(self) -> None:
        """Stop the server and erase its data."""
        self._zookeeper.stop(self._number)
        self._zookeeper.wipe(self._number)

    reset = destroy

    def get_logs(self, num_lines: int = 100) -> list[str]:
        """Return an empty list: the servers write to the test's own log."""
        del num_lines
        return []


class Cluster:
    """An ensemble with the interface of kazoo's ``ZookeeperCluster``; its servers are indexed from 0."""

    def __init__(self, wanted: ClusterSpec) -> None:
        self.wanted = wanted
        self._directory: tempfile.TemporaryDirectory[str] | None = None
        self._client_keys: dict[str, bytes] = {}
        self.zookeeper = self._create_zookeeper(wanted.settings())

    def _create_zookeeper(self, settings: dict[str, Any]) -> ZooKeeper:
        return ZooKeeper(self.wanted.peers, settings, observers=self.wanted.observers)

    def __getitem__(self, index: int) -> Server:
        return Server(self, self.zookeeper.peers[index])

    def __iter__(self) -> Iterator[Server]:
        return (Server(self, number) for number in self.zookeeper.peers)

    def start(self) -> None:
        """Start every server that is not running, and wait until they are serving."""
        if len(self.zookeeper.running) < len(self.zookeeper.peers):
            self.zookeeper.start()

    def stop(self) -> None:
        """Stop all servers, keeping their data."""
        self.zookeeper.stop()

    def terminate(self) -> None:
        """Stop all servers and erase their data."""
        self.zookeeper.stop()
        self.zookeeper.wipe()

    reset = terminate

    def close(self) -> None:
        """Stop all servers, and release their ports and temporary files."""
        self.zookeeper.close()
        if self._directory is not None:
            self._directory.cleanup()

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

    def enable_tls(self) -> None:
        """Give every server a TLS port; done on demand, so that other tests do not pay for creating certificates."""
        if self._directory is not None:
            return
        try:
            import trustme  # Lighter than the dependencies that kazoo.testing uses for this.
        except ModuleNotFoundError as error:
            advice = "the harness needs it for TLS; run pip install trustme, or install the extra 'trioquorum[dev]'"
            raise ModuleNotFoundError(f"{error}: {advice}", name=error.name) from None

        ca = trustme.CA()
        pair = ca.issue_cert("localhost", "127.0.0.1")
        self._directory = tempfile.TemporaryDirectory(prefix="trioquorum-tls-")
        key, trust = Path(self._directory.name, "server.pem"), Path(self._directory.name, "trust.pem")
        key.write_bytes(pair.private_key_and_cert_chain_pem.bytes())
        trust.write_bytes(ca.cert_pem.bytes())
        client = ca.issue_cert("client@localhost", common_name="client")
        self._client_keys = {
            "client_key": client.private_key_pem.bytes(),
            "client_cert": b"".join(each.bytes() for each in client.cert_chain_pems),
            "ca_cert": trust.read_bytes(),
        }
        ran = bool(self.zookeeper.running)
        self.zookeeper.close()
        tls = {"key_file": str(key), "trust_file": str(trust)}
        self.zookeeper = self._create_zookeeper(self.wanted.settings() | {"tls": tls})
        if ran:
            self.zookeeper.start()

    def get_ssl_client_configuration(self) -> dict[str, bytes]:
        """PEM texts that a client needs for TLS: ``client_key``, ``client_cert`` and ``ca_cert``."""
        self.enable_tls()
        return self._client_keys


_clusters: Final[list[Cluster]] = []


def get_cluster() -> Cluster:
    """Return this process's cluster, replacing it if the environment variables have changed."""
    wanted = ClusterSpec.now()
    if not _clusters or _clusters[-1].wanted != wanted:
        _close()
        _clusters.append(Cluster(wanted))
    return _clusters[-1]


get_global_cluster = get_cluster
"""The name of ``get_cluster`` in ``kazoo.testing.harness``."""


@atexit.register
def _close() -> None:
    while _clusters:
        _clusters.pop().close()


__all__ = ["KazooTestCase", "KazooTestHarness", "get_global_cluster"]

DETECTION_TIMEOUT_S: Final = 5.0
RECONNECT_S: Final = 15.0


class _Event(Protocol):
    """The event type of any kazoo handler."""

    def set(self) -> object:
        """As ``threading.Event``."""

    def is_set(self) -> bool:
        """As ``threading.Event``."""

    def wait(self, timeout: float | None = None) -> object:
        """As ``threading.Event``."""


class KazooTestHarness(unittest.TestCase):
    """Call ``setup_zookeeper`` and ``teardown_zookeeper``; in between, ``client`` has a private chroot.

    All tests of a process share the ensemble in the attribute ``cluster``. It has three servers, unless the environment
    variable ``ZOOKEEPER_CLUSTER_SIZE`` gives another number. Servers that a test has stopped are restarted for the next
    test.
    """

    DEFAULT_CLIENT_TIMEOUT: ClassVar = 15

    def __init__(self, *args: Any, **kw: Any) -> None:
        super().__init__(*args, **kw)
        self.client: Any = None
        self.hosts = ""
        self._clients: list[Any] = []

    @property
    def cluster(self) -> Cluster:
        """The shared cluster; its servers are indexed from 0."""
        return get_cluster()

    @property
    def servers(self) -> str:
        """The connect string, without the chroot that ``hosts`` has."""
        return ",".join(server.address for server in self.cluster)

    @property
    def secure_servers(self) -> str:
        """The connect string for TLS."""
        return ",".join(server.secure_address for server in self.cluster)

    def log(self, level: int, msg: str, *args: Any, **kwargs: Any) -> None:
        """Write to the test's log."""
        logging.getLogger(__name__).log(level, msg, *args, **kwargs)

    def setup_zookeeper(self, **client_options: Any) -> None:
        """Start any stopped servers, and connect ``client`` to an empty chroot."""
        self.cluster.start()
        chroot = f"/kazootests{uuid.uuid4().hex}"
        self.cluster.load({chroot: b""})
        self.hosts = (self.secure_servers if client_options.get("use_ssl") else self.servers) + chroot
        self.client = self._get_client(**client_options)
        self.client.start()

    def teardown_zookeeper(self) -> None:
        """Stop and close every client, and then run ``cluster.check``."""
        with ExitStack() as steps:  # Runs all callbacks, last to first, even if one raises.
            for client in self._clients:
                steps.callback(self._call_and_log_failure, client.close)
                steps.callback(self._call_and_log_failure, client.stop)
        self.client, self._clients = None, []
        self.cluster.check()

    def _call_and_log_failure(self, step: Callable[[], object]) -> None:
        try:
            step()
        except KazooException:
            self.log(logging.ERROR, "%r failed during teardown", step, exc_info=True)

    def _get_nonchroot_client(self) -> Any:
        return self._register(KazooClient(self.servers))

    def _get_client(self, **client_options: Any) -> Any:
        return self._register(KazooClient(self.hosts, **{"timeout": self.DEFAULT_CLIENT_TIMEOUT} | client_options))

    def _register(self, client: Any) -> Any:
        self._clients.append(client)
        return client

    def lose_connection(self, event_factory: Callable[[], _Event]) -> None:
        """Break the connection of ``client``, and wait until it has reconnected."""
        expect = partial(self._expect_state, event_factory)
        with expect(KazooState.CONNECTED, RECONNECT_S), expect(KazooState.SUSPENDED, DETECTION_TIMEOUT_S):
            self.client._call(_CONNECTION_DROP, self.client.handler.async_result())
        self.client.retry(self.client.sync, "/")

    def expire_session(self, event_factory: Callable[[], _Event]) -> None:
        """Expire the session of ``client``, on the servers too, and wait until it has a new one."""
        session, _ = self.client.client_id
        with self._expect_state(event_factory, KazooState.CONNECTED, RECONNECT_S):
            # The client goes first, because a server would close the connection, which kazoo reports as SUSPENDED.
            with self._expect_state(event_factory, KazooState.LOST, DETECTION_TIMEOUT_S):
                self.client._call(_SESSION_EXPIRED, self.client.handler.async_result())
            with suppress(ValueError):  # The session was local to one server, or has timed out meanwhile.
                self.cluster.expire(session)
        self.client.retry(self.client.sync, "/")

    @contextmanager
    def _expect_state(self, event_factory: Callable[[], _Event], state: str, timeout_s: float) -> Iterator[None]:
        """Fail the test unless ``client`` enters ``state`` during the block, or within ``timeout_s`` after it."""
        reached = event_factory()
        self.client.add_listener(listener := lambda new: new == state and reached.set())
        try:
            yield
            reached.wait(timeout_s)
        finally:
            self.client.remove_listener(listener)
        self.assertTrue(reached.is_set(), f"the client was not {state} within {timeout_s:g} seconds")


class KazooTestCase(KazooTestHarness):
    """Gives each test a started ``client``; the servers' data is erased after the last test of the class."""

    def setUp(self) -> None:
        """Start the servers and the client."""
        self.setup_zookeeper()

    def tearDown(self) -> None:
        """Stop the clients."""
        self.teardown_zookeeper()

    @classmethod
    def tearDownClass(cls) -> None:
        """Stop the servers."""
        get_cluster().terminate()
