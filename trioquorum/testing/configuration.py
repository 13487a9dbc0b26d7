"""Configuration of test servers: fast failure detection between peers, and generous session timeouts for clients."""

import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from trioquorum.config import PeerSpec, ServerConfig, Settings, check
from trioquorum.config.peers_toml import Tables, parse_tables
from trioquorum.limits import Limits
from trioquorum.system.platforms.sockets import reserve_port
from trioquorum.transport import LOOPBACK, Address

SettingsInput = Settings | Mapping[str, Any] | None
"""The keys of the ``[ensemble]`` table of ``peers.toml``; its other tables are nested mappings."""

TICKS: Final = {
    "tick_time_ms": 100,  # sessions expire within a tick of their timeout; peers time out after eight
    "init_limit_ticks": 100,
    "sync_limit_ticks": 8,
    "min_session_timeout_ms": 200,
    "max_session_timeout_ms": 40_000,  # grant the same session timeouts as a ZooKeeper with the default tick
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
UNSET_DEFAULTS: Final = {"keep_connections": False, "founding_wait_ms": 0}
"""Test servers disconnect their clients at a leader change, and found an ensemble with a mere quorum. ZooKeeper does
both, and tests rely on that.
"""


def fill_unset(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a configuration, with ``UNSET_DEFAULTS`` for the settings that the test has not set."""
    return {**fields, **{name: value for name, value in UNSET_DEFAULTS.items() if fields[name] is None}}


def has_tls(given: SettingsInput) -> bool:
    """Return whether the settings enable a TLS client port."""
    return isinstance(given, Mapping) and given.get("tls") is not None


def build_configs(
    given: SettingsInput, ports: Sequence[int], secure: Sequence[int], *, voters: int
) -> list[ServerConfig]:
    """Build one configuration per client port: for peers 1 and up, or for a standalone server.

    ``secure`` holds their TLS ports, if TLS is enabled.

    Raises:
        ConfigError: a setting is unknown, has an invalid value or conflicts with another one.
    """
    if isinstance(given, Settings):
        tables = Tables(ensemble=given, limits=Limits(**LIMITS))
    else:
        has_ttls = isinstance(given, Mapping) and given.get("extended_types_enabled")
        sweeps = {"container_check_interval_ms": 100} if has_ttls else {}
        tables = parse_tables(given or {}, TICKS | sweeps, LIMITS)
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
        **fill_unset(tables.fields()),
    )
    check(config, "settings")
    return config


class ReservedPort:
    """A loopback port that stays reserved while no server is listening on it; ``port`` 0 picks a free one.

    Without the reservation, a client that retries a stopped server occasionally gets that port as its source port and
    connects to itself. The port is released by ``close`` or when this object is collected.

    Raises:
        OSError: the port is in use.
    """

    def __init__(self, port: int = 0) -> None:
        self.port = port
        self._close: weakref.finalize[[], ReservedPort] | None = None
        self.reserve()

    def reserve(self) -> None:
        """Reserve the port again after ``close``. Idempotent."""
        if self._close is not None and self._close.alive:
            return
        try:
            self.port, release = reserve_port(self.port)
        except OSError as error:
            raise OSError(error.errno, error.strerror, f"tcp://{LOOPBACK}:{self.port}") from None
        self._close = weakref.finalize(self, release)

    def close(self) -> None:
        """Release the port."""
        if self._close is not None:
            self._close()
