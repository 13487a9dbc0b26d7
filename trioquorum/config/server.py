"""The whole configuration of one server, whichever file it came from."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final, Literal

import msgspec

from trioquorum.config.security import AuthSettings, PeerSaslSettings, PeerTlsSettings, TlsSettings
from trioquorum.config.settings import Settings
from trioquorum.limits import Limits, Throttles
from trioquorum.transport import Address
from trioquorum.zab.quorum import Member, QuorumConfig

Role = Literal["participant", "observer"]

DATA_FOLDER: Final = "version-2"
"""The folder of snapshots and logs inside a data directory, as in ZooKeeper."""

PEER_ID_MAX: Final = 0x7FFFFFFF

PEER_ID_353_MAX: Final = 127
"""With ``emulate_353_ttl_nodes``: session ids of higher peers are negative, as TTL znodes' owners were."""

STANDALONE_CLIENT: Final = Address("tcp", "127.0.0.1", 2181)

_MIN_TIMEOUT_TICKS: Final = 2

_MAX_TIMEOUT_TICKS: Final = 20


class PeerSpec(msgspec.Struct, frozen=True, kw_only=True):
    """One peer of the ensemble. ``client``, ``secure_client`` (TLS) and ``admin`` are absent when it has no such port.

    At ``observer_master``, if there is such an address, the peer feeds observers while it follows.
    """

    id: int
    quorum: Address
    election: Address
    client: Address | None = None
    secure_client: Address | None = None
    observer_master: Address | None = None
    admin: str | None = None
    role: Role = "participant"
    weight: int = 1
    group: int | None = None


class SnapshotRules(msgspec.Struct, frozen=True, kw_only=True):
    """Whether, and how often, the admin port's commands ``snapshot`` and ``restore`` take one, or put one in place."""

    enabled: bool = True
    interval_ms: int = 300_000
    restores: bool = True


class ServerConfig(Settings, frozen=True, kw_only=True):
    """All settings of one server. No ``peers`` means standalone, and then ``my_id`` is 0.

    ``admin`` is where a standalone server has its admin port, if anywhere; a peer's is in the list of peers. It
    listens at ``admin_host`` if that is not empty, where other machines see numbers alone unless there is a token. At
    ``metrics``, if there is such an address, Prometheus finds ``/metrics`` and nothing else.
    The session timeout bounds are filled in: never 0 here.
    """

    my_id: int
    peers: tuple[PeerSpec, ...]
    client_addresses: tuple[Address, ...]
    data_dir: Path
    data_log_dir: Path
    admin: str | None = None
    admin_host: str = ""
    metrics: Address | None = None
    admin_snapshots: SnapshotRules = SnapshotRules()
    config_version: int = 0
    limits: Limits = Limits()
    auth: AuthSettings = AuthSettings()
    throttles: Throttles = Throttles()
    tls: TlsSettings | None = None
    peer_tls: PeerTlsSettings | None = None
    peer_sasl: PeerSaslSettings | None = None

    def __post_init__(self) -> None:
        if self.min_session_timeout_ms == 0:
            msgspec.structs.force_setattr(self, "min_session_timeout_ms", _MIN_TIMEOUT_TICKS * self.tick_time_ms)
        if self.max_session_timeout_ms == 0:
            msgspec.structs.force_setattr(self, "max_session_timeout_ms", _MAX_TIMEOUT_TICKS * self.tick_time_ms)

    @property
    def me(self) -> PeerSpec | None:
        """The peer this server is, ``None`` when standalone."""
        return next((spec for spec in self.peers if spec.id == self.my_id), None)

    @property
    def asks_for_certificates(self) -> bool:
        """Whether clients that speak TLS may show who they are."""
        return self.tls is not None and self.tls.client_auth != "none"

    def quorum_config(self) -> QuorumConfig:
        """The ensemble as the pure machines know it."""
        return quorum_config(self.peers, self.config_version)


def quorum_config(peers: Iterable[PeerSpec], version: int = 0) -> QuorumConfig:
    """``peers`` as the pure machines know them."""
    return QuorumConfig(
        (
            Member(
                id=spec.id,
                quorum=str(spec.quorum),
                election=str(spec.election),
                client=None if spec.client is None else str(spec.client),
                secure_client=None if spec.secure_client is None else str(spec.secure_client),
                role=spec.role,
                weight=spec.weight,
                group=spec.group,
            )
            for spec in peers
        ),
        version,
    )
