"""How the servers of a test are configured: quick to notice what a test does, and patient with their clients."""

import socket
import sys
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from trioquorum.config import PeerSpec, ServerConfig, Settings, check
from trioquorum.config.peers_toml import Tables, tables_of
from trioquorum.limits import Limits
from trioquorum.transport import LOOPBACK, Address

Given = Settings | Mapping[str, Any] | None
"""The keys of the ``[ensemble]`` table of ``peers.toml``; its other tables are mappings in it."""

TICKS: Final = {
    "tick_time_ms": 100,  # sessions end within a tick, peers are missed after eight
    "init_limit_ticks": 100,
    "sync_limit_ticks": 8,
    "min_session_timeout_ms": 200,
    "max_session_timeout_ms": 40_000,  # what a client asks for is granted, as by a server with ZooKeeper's ticks
    "connect_timeout_ms": 1000,
    "election_settle_ms": 20,
    "election_resend_ms_min": 20,
    "election_resend_ms_max": 500,
    "learner_connect_retry_ms": 10,
}
LIMITS: Final = {
    "connections_per_ip_max": 0,  # all clients of a test have the same address
    "redial_ms_min": 5,
    "redial_ms_max": 100,
}
QUORUM_PORT: Final = 2888
ELECTION_PORT: Final = 3888


def speaks_tls(given: Given) -> bool:
    """Whether clients can use TLS, at a port of its own."""
    return isinstance(given, Mapping) and given.get("tls") is not None


def configs_of(given: Given, ports: Sequence[int], secure: Sequence[int], *, voters: int) -> list[ServerConfig]:
    """One configuration for each of the ``ports``: of peer 1 and so on, or of a standalone server.

    ``secure`` are their ports for TLS, if ``speaks_tls``.

    Raises:
        ConfigError: a setting does not exist, has a wrong value or contradicts another one.
    """
    if isinstance(given, Settings):
        tables = Tables(ensemble=given, limits=Limits(**LIMITS))
    else:
        tables = tables_of(given or {}, TICKS, LIMITS)
    specs = tuple(
        _spec(number, port, secure[number - 1] if secure else None, votes=number <= voters)
        for number, port in enumerate(ports, 1)
    )
    alone = len(ports) == 1
    return [_config(0 if alone else spec.id, () if alone else specs, spec, tables) for spec in specs]


def _spec(number: int, port: int, secure: int | None, *, votes: bool) -> PeerSpec:
    node = f"peer{number}"
    return PeerSpec(
        id=number,
        quorum=Address("memory", node, QUORUM_PORT),
        election=Address("memory", node, ELECTION_PORT),
        client=Address("tcp", LOOPBACK, port),
        secure_client=None if secure is None else Address("tls", LOOPBACK, secure),
        role="participant" if votes else "observer",
    )


def _config(my_id: int, specs: tuple[PeerSpec, ...], me: PeerSpec, tables: Tables) -> ServerConfig:
    nowhere = Path("memory") / f"peer{me.id}"
    config = ServerConfig(
        my_id=my_id,
        peers=specs,
        client_addresses=tuple(each for each in (me.client, me.secure_client) if each is not None),
        data_dir=nowhere,
        data_log_dir=nowhere,
        **tables.fields(),
    )
    check(config, "settings")
    return config


class ReservedPort:
    """A port of loopback that no other program gets, also while no server listens there; a free one if ``port`` is 0.

    Without that, clients that look for a stopped server are given its port as their own now and then, and find
    themselves. It is let go of with this object, or by ``close``.

    Raises:
        OSError: it is in use.
    """

    def __init__(self, port: int = 0) -> None:
        self.port = port
        self._close: weakref.finalize[[], ReservedPort] | None = None
        self.reserve()

    def reserve(self) -> None:
        """Keep the port while no server does. Idempotent."""
        if self._close is not None and self._close.alive:
            return
        held = socket.socket()
        try:
            held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            held.bind((LOOPBACK, self.port))
        except OSError as error:
            held.close()
            raise OSError(error.errno, error.strerror, f"tcp://{LOOPBACK}:{self.port}") from None
        self.port = held.getsockname()[1]
        self._close = weakref.finalize(self, held.close)

    def lend(self) -> None:
        """Let a server listen there. Linux allows both at once, so that no other program can come in between."""
        self.reserve()
        if sys.platform != "linux":
            self.close()

    def close(self) -> None:
        """Give the port back."""
        if self._close is not None:
            self._close()
