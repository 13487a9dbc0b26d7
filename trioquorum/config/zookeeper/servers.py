"""Addresses in a ``zoo.cfg``: the ``server``, ``group`` and ``weight`` lines, and the admin and metrics ports."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Final

import msgspec
from msgspec import structs

from trioquorum.config.server import PeerSpec, SnapshotRules
from trioquorum.config.text_file import examine, read_commented_text, read_my_id
from trioquorum.config.zookeeper.properties import Entry, integer, invalid_value, parse_bool, read_properties
from trioquorum.errors import ConfigError
from trioquorum.transport import LOOPBACK, LOOPBACK_HOSTS, WILDCARD_HOSTS, Address

# The ensemble (config §2)

_KINDS: Final = frozenset(("server", "group", "weight"))

_HOST: Final = r"(?:\[[\w:.%]+\]|[^\[\]:;|\s]+)"
_SERVER: Final = re.compile(rf"(?P<host>{_HOST}):(?P<quorum>\d+):(?P<election>\d+)(?::(?P<role>\w+))?")
_CLIENT: Final = re.compile(rf"(?:(?P<host>{_HOST}):)?(?P<port>\d+)")
_CLIENT_SCHEMES: Final = ("tcp", "tls")

CLIENT_KEYS: Final = (
    ("clientPort", "clientPortAddress", "tcp"),
    ("secureClientPort", "secureClientPortAddress", "tls"),
)
"""The static keys for the port and the host of each kind of client address, and its scheme."""


def is_server_key(key: str) -> bool:
    """Return whether ``key`` defines membership, and therefore belongs in the dynamic file if there is one."""
    kind, dot, _ = key.partition(".")
    return bool(dot) and kind in _KINDS


def parse_servers(found: Mapping[str, Entry], path: Path) -> tuple[PeerSpec, ...]:
    """Return the servers listed in ``found``, sorted by id. ``path`` is used in error messages.

    Raises:
        ConfigError: a line is malformed or contradicts another.
    """
    if (algorithm := found.get("electionAlg")) and integer(algorithm) != 3:
        raise ConfigError(
            f"{algorithm.where}: electionAlg is {algorithm.value}; only 3 is supported, so remove the line"
        )
    if (role := found.get("peerType")) and role.value.lower() not in ("participant", "observer"):
        raise ConfigError(f"{role.where}: peerType is {role.value!r}; expected participant or observer")
    groups: dict[int, int] = {}
    weights: dict[int, int] = {}
    specs: dict[int, PeerSpec] = {}
    for key, entry in found.items():
        kind, _, number = key.partition(".")
        if not is_server_key(key):
            continue
        if not number.isdecimal():
            raise ConfigError(f"{entry.where}: {entry.key} has no server or group id; expected a number after the dot")
        if kind == "weight":
            weights[int(number)] = integer(entry)
        elif kind == "group":
            for member in entry.value.split(":"):
                sid = integer(entry._replace(value=member))
                if sid in groups:
                    raise ConfigError(f"{entry.where}: server {sid} is in two groups; only one is allowed")
                groups[sid] = int(number)
        else:
            specs[int(number)] = _server(int(number), entry)
    for sid in (groups.keys() | weights.keys()) - specs.keys():
        raise ConfigError(
            f"{path}: a group or weight refers to server {sid}, but there is no server.{sid}; add or remove it"
        )
    return tuple(
        msgspec.structs.replace(
            spec,
            group=groups.get(sid),
            weight=weights.get(sid, 1),
            observer_master=_observer_master(spec, found.get("observerMasterPort")),
        )
        for sid, spec in sorted(specs.items())
    )


def wildcard_members(peers: Iterable[PeerSpec], my_id: int, found: Mapping[str, Entry]) -> Iterator[str]:
    """Yield a warning for each other server with a wildcard address such as 0.0.0.0, which cannot be connected to.

    Container images use a wildcard for the server's own line. That is fine: it learns its address from the others.
    """
    for spec in peers:
        if spec.quorum.host in WILDCARD_HOSTS and spec.id != my_id:
            entry = found[f"server.{spec.id}"]
            yield (
                f"{entry.where}: {entry.key} is at {spec.quorum.host}, which is each caller's own host, and this is "
                "another server; write the address where others reach it"
            )


def _server(sid: int, entry: Entry) -> PeerSpec:
    """Parse the value of ``server.N``: ``host:quorum:election[:role][;[host:]port][;[host:]TLS port]``.

    IPv6 hosts are in brackets. ``host:quorum:election`` may be repeated, separated by ``|``, each with an optional
    role.
    """
    server, *clients = map(str.strip, entry.value.removesuffix(";").split(";"))
    found = [_SERVER.fullmatch(place.strip()) for place in server.split("|")]
    places = [place for place in found if place is not None]
    roles = {place["role"].lower(): place["role"] for place in places if place["role"]}
    if len(roles) > 1:
        raise ConfigError(f"{entry.where}: {entry.key} is {' and '.join(roles)}; specify only one role")
    parts = [_CLIENT.fullmatch(text) for text in clients]
    odd = [text for text, part in zip(clients, parts, strict=True) if text and part is None]
    if len(places) < len(found) or odd or len(clients) > len(_CLIENT_SCHEMES) or (clients and not clients[-1]):
        hint = "host:2888:3888[:observer][;2181[;2281]]"
        raise invalid_value(entry, hint)
    role = next(iter(roles), "participant")
    if role not in ("participant", "observer"):
        raise ConfigError(f"{entry.where}: {roles[role]!r} is not a role; expected participant or observer")
    listed = [
        None if part is None else address(part["host"] or "0.0.0.0", part["port"], entry, scheme)
        for part, scheme in zip_longest(parts, _CLIENT_SCHEMES)
    ]
    return PeerSpec(
        id=sid,
        quorum=_combine_addresses(places, "quorum", entry),
        election=_combine_addresses(places, "election", entry),
        client=listed[0],
        secure_client=listed[1],
        role="observer" if role == "observer" else "participant",
    )


def _combine_addresses(places: Sequence[re.Match[str]], kind: str, entry: Entry) -> Address:
    """Combine the quorum or election addresses of a multi-address server into one ``Address``."""
    first, *others = (address(place["host"], place[kind], entry) for place in places)
    return msgspec.structs.replace(first, others=tuple((other.host, other.port) for other in others))


def _observer_master(spec: PeerSpec, port: Entry | None) -> Address | None:
    """Return the observer master address, on the peer's quorum host; ``None`` if the port is unset or not positive."""
    return None if port is None or integer(port) <= 0 else address(spec.quorum.host, port.value, port)


def address(host: str, port: str, entry: Entry, scheme: str = "tcp") -> Address:
    """Build an ``Address`` from ``host`` (IPv6 in brackets) and ``port``, and validate the port range."""
    if not 0 < int(port) < 1 << 16:
        raise ConfigError(f"{entry.where}: {port} is not a port; use 1 to 65535")
    return Address(scheme, host.strip("[]").lower(), int(port))


# The files of a reconfiguration (quorum-protocol §19), which ``rewriting.py`` writes

DYNAMIC_FILE_KEY: Final = "dynamicConfigFile"

UNLISTED_PREFIX: Final = "# not a member: "
"""Starts the comment in which a dynamic file keeps the line of a server that is joining or was removed."""

_VERSION: Final = re.compile(r"[0-9a-fA-F]{1,16}")


def dynamic_file_version(name: str) -> int:
    """Return the membership version in the name of a dynamic file: its hexadecimal suffix, or 0."""
    _, dot, suffix = name.rpartition(".")
    return int(suffix, 16) if dot and _VERSION.fullmatch(suffix) else 0


def next_dynamic_file(zoo_cfg: Path) -> Path:
    """Return the path of the file that holds a proposed membership."""
    return zoo_cfg.with_name(f"{zoo_cfg.name}.dynamic.next")


def read_proposal(zoo_cfg: Path, found: Mapping[str, Entry]) -> tuple[tuple[PeerSpec, ...], int] | None:
    """Return the servers and the version of the reconfiguration in flight, or ``None`` if there is none.

    Raises:
        ConfigError: the file is unreadable or incomplete. Other servers may have committed the change, so it is never
            ignored.
    """
    file, entries = next_dynamic_file(zoo_cfg), _proposal_entries(zoo_cfg, found)
    if entries is None:
        return None
    version, peers = entries.pop("version", None), parse_servers(entries, file)
    has_voter = any(spec.role == "participant" for spec in peers)
    if (
        version is None
        or not _VERSION.fullmatch(version.value)
        or not has_voter
        or not all(map(is_server_key, entries))
    ):
        raise ConfigError(
            f"{file}: expected the server lines and the version of a reconfiguration in flight; copy the file from "
            "another server, or remove it if the other servers have a leader"
        )
    return peers, int(version.value, 16)


def _proposal_entries(zoo_cfg: Path, found: Mapping[str, Entry]) -> dict[str, Entry] | None:
    """Read the proposal's file. As in ZooKeeper, it counts only with a dynamic file and ``reconfigEnabled``."""
    file, enabled = next_dynamic_file(zoo_cfg), found.get("reconfigEnabled")
    if DYNAMIC_FILE_KEY not in found or enabled is None or not parse_bool(enabled):
        return None
    if examine(file, follow_symlinks=False) is None:
        return None
    return {entry.key: entry for entry in read_properties(read_commented_text(file), str(file))}


def unlisted_self(
    zoo_cfg: Path, found: Mapping[str, Entry], data_dir: Path, my_id: int | None, warnings: list[str]
) -> dict[str, Entry]:
    """Return this server's own line if the dynamic file omits it because the server is joining or was removed.

    Raises:
        ConfigError: a file is unreadable.
    """
    if DYNAMIC_FILE_KEY not in found:
        return {}
    file = Path(found[DYNAMIC_FILE_KEY].value)
    comments = "\n".join(line.partition(UNLISTED_PREFIX)[2] for line in read_commented_text(file).splitlines())
    lines = (_proposal_entries(zoo_cfg, found) or {}) | {it.key: it for it in read_properties(comments, str(file))}
    if not lines:
        return {}
    key = f"server.{read_my_id(data_dir) if my_id is None else my_id}"
    if key in found or key not in lines:
        return {}
    warnings.append(f"{file}: {key} is not a member; it follows the leader without a vote until it is added")
    return {key: lines[key]}


# The admin server, and the port of the Prometheus metrics provider (config §1)

ADMIN: Final = frozenset(
    ("admin.enableServer", "admin.serverPort", "admin.serverAddress", "admin.forceHttps")
    + ("admin.snapshot.enabled", "admin.restore.enabled", "admin.rateLimiterIntervalInMS")
)
"""The supported ``admin.*`` keys."""

DEFAULT_PORT: Final = 8080
METRICS_PORT: Final = "7000"

_PROMETHEUS: Final = ".PrometheusMetricsProvider"
_METRICS: Final = "metricsProvider."
METRICS: Final = frozenset(f"{_METRICS}{name}" for name in ("className", "httpHost", "httpPort"))
"""The keys of ``pop_metrics_port``. They apply only with the Prometheus provider."""


def admin_port(found: Mapping[str, Entry], warnings: list[str]) -> tuple[str | None, str]:
    """Return the URL of the admin port, and its bind address if that is not loopback.

    The port is disabled unless a key enables it, and binds to loopback unless ``admin.serverAddress`` is set.

    Raises:
        ConfigError: a value is invalid.
    """
    enabled, port, host = (found.get(f"admin.{key}") for key in ("enableServer", "serverPort", "serverAddress"))
    if not (parse_bool(enabled) if enabled is not None else port is not None):
        https = found.get("admin.forceHttps")
        if enabled is None and https is not None and https.value.lower() == "true":
            warnings.append(f"{https.where}: {https.key} has no effect without an admin port; set admin.serverPort")
        return None, ""
    place = "" if host is None or host.value in LOOPBACK_HOSTS else host.value.strip("[]")
    if host is not None and place:
        warnings.append(
            f"{host.where}: {host.key} is {host.value}: remote clients get only metrics there, such as "
            "/metrics; serve --admin-token-file opens the rest"
        )
    name = LOOPBACK if not place or place in WILDCARD_HOSTS else f"[{place}]" if ":" in place else place
    scheme = "https" if "admin.forceHttps" in found and parse_bool(found["admin.forceHttps"]) else "http"
    return f"{scheme}://{name}:{DEFAULT_PORT if port is None else integer(port)}", place


def pop_metrics_port(found: dict[str, Entry]) -> Address | None:
    """Return the Prometheus metrics address if that provider is configured, and remove its entries from ``found``.

    Raises:
        ConfigError: the port is invalid.
    """
    provider, port = found.get(f"{_METRICS}className"), found.get(f"{_METRICS}httpPort")
    if provider is None or not provider.value.endswith(_PROMETHEUS):
        return None
    if (port is None and f"{_METRICS}httpsPort" in found) or (port is not None and integer(port) <= 0):
        return None
    host = found.pop(f"{_METRICS}httpHost", None)
    del found[f"{_METRICS}className"]
    found.pop(f"{_METRICS}httpPort", None)
    return address(host.value if host else "0.0.0.0", port.value if port else METRICS_PORT, port or provider, "http")


def snapshot_rules(found: Mapping[str, Entry]) -> SnapshotRules:
    """Build the settings of the admin commands ``snapshot`` and ``restore``.

    Raises:
        ConfigError: a value is invalid.
    """
    enabled, restores = (found.get(f"admin.{command}.enabled") for command in ("snapshot", "restore"))
    interval = found.get("admin.rateLimiterIntervalInMS")
    rules = SnapshotRules(
        enabled=enabled is None or parse_bool(enabled), restores=restores is None or parse_bool(restores)
    )
    return rules if interval is None else structs.replace(rules, interval_ms=integer(interval))
