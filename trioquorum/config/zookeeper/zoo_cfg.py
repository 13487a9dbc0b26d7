"""Reads ``zoo.cfg``, its dynamic file and ``myid`` into a ``ServerConfig`` (config §1–4).

``load_zoo_cfg`` gets the entries from ``entries.py``, maps them to settings by ``keys.py``, ``servers.py`` and
``security.py``, and checks the result as for a ``peers.toml``. ``in_their_words`` translates the errors of that check
back to ZooKeeper's keys and the file's lines. ``DynamicFile`` is the one part that writes: the members, after a
reconfiguration.
"""

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from trioquorum.config.checks import check
from trioquorum.config.report import read_by_all
from trioquorum.config.server import DATA_FOLDER, PeerSpec, ServerConfig
from trioquorum.config.text_file import read_my_id
from trioquorum.config.zookeeper import keys as whitelist, security
from trioquorum.config.zookeeper.entries import ELSEWHERE, KNOWN, eased, is_known, read_entries
from trioquorum.config.zookeeper.keys import (
    KEYS,
    NAMES,
    PROTECTIONS,
    WITHOUT_EFFECT,
    house_name,
    house_value,
    nearest,
    reason_without_effect,
    refuse_protection,
)
from trioquorum.config.zookeeper.properties import Entry, integer, truth, wrong
from trioquorum.config.zookeeper.servers import (
    address,
    admin_port,
    is_server_key,
    peers_of,
    pop_metrics_port,
    snapshot_rules,
    wildcard_members,
)
from trioquorum.errors import ConfigError
from trioquorum.limits import Limits, Throttles
from trioquorum.transport import WILDCARD_HOSTS, Address
from trioquorum.zab.quorum import QuorumConfig

# What is wrong with a ``zoo.cfg``, in its own words: the line, and ZooKeeper's names in place of ours.

THEIRS: Final[Mapping[str, str]] = {**NAMES, **security.NAMES, **security.PEER_NAMES}
"""Setting as ``peers.toml`` names it → key."""

_INSTEAD: Final = {"auth.required_schemes": "sessionRequireClientSASLAuth"}
"""Keys that override those of ``THEIRS``."""

_NAME: Final = re.compile(r"[a-z]\w*(?:\.\w+)?")


def in_their_words(error: ConfigError, source: str, found: Mapping[str, Entry]) -> ConfigError:
    """An error about settings, which begins with ``source``, in the words of the file with the entries ``found``.

    Values are quoted as they were written, and the line is that of the first setting which was.
    """
    said, where = str(error).removeprefix(f"{source}: "), source
    for name in dict.fromkeys(_NAME.findall(said)):
        key = _INSTEAD[name] if _INSTEAD.get(name) in found else THEIRS.get(name)
        entry = found.get(key or f"trioquorum.{name.removeprefix('limits.')}")
        if entry is None and key is None:
            continue  # a word like any other
        if entry is not None:
            where = entry.where if where == source else where
            key = entry.key
            said = re.sub(rf"\b{re.escape(name)} is [-\d.]+;", f"{name} is {entry.value};", said)
        said = re.sub(rf"\b{re.escape(name)}\b", str(key), said)
    return ConfigError(f"{where}: {said}")


# The list of members that a ``zoo.cfg`` keeps in a file of its own: rewritten when the ensemble has changed it.
#
# As ZooKeeper does, each configuration gets a file that ends in its version, and ``dynamicConfigFile`` names the
# newest.

KEY: Final = "dynamicConfigFile"
_LINE: Final = re.compile(rf"^(\ufeff?\s*{KEY}[ \t]*[=: \t][ \t]*).*$", re.MULTILINE)
_VERSION: Final = re.compile(r"\.[0-9a-fA-F]+$")


class DynamicFile:
    """The file that ``zoo_cfg`` names at ``present``."""

    def __init__(self, zoo_cfg: Path, present: Path) -> None:
        self._zoo_cfg = zoo_cfg
        self._stem = present.with_name(_VERSION.sub("", present.name))

    def write(self, config: QuorumConfig) -> Path:
        """Write the members and name their file in the ``zoo.cfg``.

        Raises:
            OSError: one of both cannot be written; the other is as it was, or right.
        """
        file = self._stem.with_name(f"{self._stem.name}.{config.version:x}")
        lines = [line for line in config.text().splitlines() if not line.startswith("version=")]
        _replace(file, "\n".join(lines) + "\n", self._stem.parent)
        written = self._zoo_cfg.read_text(encoding="utf-8", errors="surrogateescape")
        _replace(self._zoo_cfg, _LINE.sub(lambda found: f"{found[1]}{file}", written), self._zoo_cfg.parent)
        return file


def dynamic_file_of(zoo_cfg: Path, overrides: Iterable[str] = ()) -> DynamicFile | None:
    """The file of members, if the configuration keeps one.

    Raises:
        ConfigError: the configuration cannot be read.
    """
    entry = read_entries(zoo_cfg, overrides, []).get(KEY)
    return None if entry is None or not entry.value else DynamicFile(zoo_cfg, Path(entry.value))


def _replace(file: Path, text: str, folder: Path) -> None:
    """Whole or not at all, and for the same users as before."""
    new = folder / f".{file.name}.new"
    new.write_text(text, encoding="utf-8", errors="surrogateescape")
    if file.exists():
        new.chmod(file.stat().st_mode & 0o777)
    with new.open("rb") as written:
        os.fsync(written.fileno())
    new.replace(file)


_TICK_TIME_MS: Final = 3000  # ZooKeeper's default, which a zoo.cfg without tickTime counts on


def load_zoo_cfg(
    path: Path | str,
    overrides: Iterable[str] = (),
    *,
    my_id: int | None = None,
    environment: Mapping[str, str] | None = None,
) -> tuple[ServerConfig, list[str]]:
    """The configuration in ``path``, and one line for each key that has no effect here or another than it seems.

    ``overrides`` are ``name=value``, and override the file. ``my_id`` overrides the file ``myid``.
    In ``environment``, that of the server, variables such as ``JVMFLAGS`` may have options of Java.

    Raises:
        ConfigError: the file, its dynamic file, an override or ``myid`` cannot be read or used.
    """
    path, warnings = Path(path), list[str]()
    written = read_entries(path, overrides, warnings, environment)
    found = _set_entries(written, warnings)
    in_files = _Written(path, written)
    metrics = pop_metrics_port(found)
    settings, limits, throttles = _values(found, warnings)
    data_dir = _data_dir(found, in_files)
    peers = peers_of(found, path)
    own = [_own_client(found, *keys) for keys in _CLIENT_KEYS]
    if not peers or _is_alone(found, peers, path):
        clients = _clients(own, peers[0] if peers else None, path)
        if not clients:
            raise in_files.without("clientPort", "2181")
        my_id, peers = 0, ()
    else:
        for key in ("initLimit", "syncLimit"):
            if key not in found:
                raise in_files.without(key, "10")
        me = _me(peers, data_dir, path, my_id)
        my_id, clients = me.id, _clients(own, me, path)
        if (said := found.get("peerType")) and said.value.lower() != me.role:
            warnings.append(
                f"{said.where}: peerType says {said.value}, the server list says {me.role}; the list counts"
            )
        warnings += wildcard_members(peers, my_id, found)
    admin, admin_host = admin_port(found, warnings)
    config = ServerConfig(
        my_id=my_id,
        peers=tuple(structs.replace(spec, admin=admin) if spec.id == my_id else spec for spec in peers),
        admin=None if peers else admin,
        admin_host=admin_host,
        metrics=metrics,
        admin_snapshots=snapshot_rules(found),
        client_addresses=clients,
        data_dir=data_dir,
        data_log_dir=_log_dir(found, data_dir),
        config_version=_version(found),
        limits=Limits(**limits),
        auth=security.auth_settings(found),
        tls=security.tls_settings(found),
        peer_tls=security.peer_tls_settings(found) if peers else None,
        peer_sasl=security.peer_sasl_settings(found) if peers else None,
        throttles=Throttles(**throttles),
        **settings,
    )
    _check(config, path, found)
    if security.JAAS_FILE in found:
        warnings += read_by_all((Path(found[security.JAAS_FILE].value),))
    warnings += security.sasl_warnings(found, config.auth)
    return config, warnings


def places_in_zoo_cfg(
    path: Path, overrides: Iterable[str] = (), environment: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Where the file says which setting, by the name that ``peers.toml`` has for it.

    Raises:
        ConfigError: the file cannot be read.
    """
    found = {key: entry for key, entry in read_entries(path, overrides, [], environment).items() if entry.value}
    names = {**THEIRS, "data_dir": "dataDir", "data_log_dir": "dataLogDir", "client_addresses": "clientPort"}
    ours = {key.removeprefix("trioquorum."): entry for key, entry in found.items() if key.startswith("trioquorum.")}
    limits = Limits.__struct_fields__
    return {name: f"{found[key].where} {key}" for name, key in names.items() if key in found} | {
        f"limits.{name}" if name in limits else name: entry.where for name, entry in ours.items()
    }


class _Written:
    """What the files have, for errors about keys that are missing."""

    def __init__(self, path: Path, entries: Mapping[str, Entry]) -> None:
        self._path = path
        self._entries = entries

    def without(self, key: str, example: str) -> ConfigError:
        """The error for a missing ``key``: at the line that leaves it empty or spells it otherwise, if there is one."""
        if any(found.startswith("[") for found in self._entries):
            return ConfigError(f"{self._path}: is no zoo.cfg; a peers.toml is named with --peers")
        for found, entry in self._entries.items():
            if found == key:
                return ConfigError(f"{entry.where}: {key} is missing; write {key}={example}")
            if found.lower() == key.lower():
                return ConfigError(
                    f"{entry.where}: {entry.key} is not a ZooKeeper key, and {key} is missing; write {key}"
                )
        return ConfigError(f"{self._path}: {key} is missing; add {key}={example}")


def _set_entries(written: Mapping[str, Entry], warnings: list[str]) -> dict[str, Entry]:
    """The entries that count as set, as ZooKeeper takes them; what it does not know stays as it is."""
    found: dict[str, Entry] = {}
    for key, entry in written.items():
        checked_elsewhere = is_server_key(key) or key in _MAY_BE_EMPTY or not is_known(key, entry)
        if not entry.value and checked_elsewhere:
            found[key] = entry
        elif taken := eased(entry, key, warnings):
            found[key] = taken
    return found


def _values(found: Mapping[str, Entry], warnings: list[str]) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Settings, limits and throttles by our names; keys without effect get a warning."""
    settings: dict[str, Any] = {"tick_time_ms": _TICK_TIME_MS, "purge_enabled": False, "voters_min": 2}
    limits: dict[str, Any] = {}
    throttles: dict[str, Any] = {}
    for key, entry in found.items():
        if key in KEYS and KEYS[key].setting:
            table, _, name = KEYS[key].setting.rpartition(".")
            {"": settings, "limits": limits, "throttles": throttles}[table][name] = KEYS[key].parse(entry)
        elif key in PROTECTIONS:
            refuse_protection(entry)
        elif ours := house_name(entry):
            (limits if ours in Limits.__struct_fields__ else settings)[ours] = house_value(entry, ours)
        elif key not in ELSEWHERE and not is_server_key(key) and not security.is_security(key, entry):
            warnings.append(_without_effect(key, entry))
    if "four_letter_words" in settings:
        settings["four_letter_words"] |= _always_asked(found)
    return settings, limits, throttles


def _check(config: ServerConfig, path: Path, found: Mapping[str, Entry]) -> None:
    try:
        check(config, str(path))
    except ConfigError as error:
        raise in_their_words(error, str(path), found) from None


def _always_asked(found: Mapping[str, Entry]) -> frozenset[str]:
    """Words that no whitelist can leave out: ZooKeeper's own scripts and read-only clients need them."""
    read_only = "readonlymode.enabled" in found and truth(found["readonlymode.enabled"])
    return whitelist.ALWAYS | {"isro"} if read_only else whitelist.ALWAYS


def _without_effect(key: str, entry: Entry) -> str:
    """The warning for a key that changes nothing."""
    if reason := reason_without_effect(key):
        return f"{entry.where}: {entry.key} has no effect here: {reason}"
    guess = nearest(key, (*KNOWN, *WITHOUT_EFFECT))
    hint = "it has no effect" if guess is None else f"did you mean {guess}?"
    return f"{entry.where}: {entry.key} is not a ZooKeeper key; {hint}"


_CLIENT_KEYS: Final = (
    ("clientPort", "clientPortAddress", "tcp"),
    ("secureClientPort", "secureClientPortAddress", "tls"),
)
_MAY_BE_EMPTY: Final = frozenset(
    (
        *PROTECTIONS,
        whitelist.KEY,
        "dataDir",
        "snapshot.compression.method",
        "DigestAuthenticationProvider.superDigest",
        "oraclePath",
    )
)
"""Keys whose empty value says something, or nothing worth a warning."""


# -- The ensemble ------------------------------------------------------------------------------------------------------


def _is_alone(found: Mapping[str, Entry], peers: tuple[PeerSpec, ...], path: Path) -> bool:
    """One participant is a standalone server, unless ``standaloneEnabled=false``."""
    enabled = "standaloneEnabled" not in found or truth(found["standaloneEnabled"])
    voters = sum(spec.role == "participant" for spec in peers)
    if enabled and voters == 1 and len(peers) > 1:
        raise ConfigError(f"{path}: observers need an ensemble; add participants or set standaloneEnabled=false")
    return enabled and voters == 1


def _own_client(found: Mapping[str, Entry], key: str, host_key: str, scheme: str) -> Address | None:
    """The client address of one kind that the static part names."""
    host = found.get(host_key)
    if key not in found:
        if host:
            raise ConfigError(f"{host.where}: {host_key} needs a {key}; add {key}=2181")
        return None
    entry = found[key]
    integer(entry)
    return address(host.value if host else "0.0.0.0", entry.value, entry, scheme)


def _clients(own: Iterable[Address | None], listed: PeerSpec | None, path: Path) -> tuple[Address, ...]:
    """Where clients are served, plain and by TLS, by static part and server line together."""
    lines = (None, None) if listed is None else (listed.client, listed.secure_client)
    merged = [_merge(mine, line, path) for mine, line in zip(own, lines, strict=True)]
    return tuple(each for each in merged if each is not None)


def _merge(own: Address | None, listed: Address | None, path: Path) -> Address | None:
    """The client address of static part and server line, which must not contradict each other."""
    if own is None or listed is None:
        return own or listed
    if own == listed or (own.port == listed.port and own.host in WILDCARD_HOSTS):
        return listed
    if own.port == listed.port and listed.host in WILDCARD_HOSTS:
        return own
    key = _CLIENT_KEYS[own.scheme == "tls"][0]
    raise ConfigError(f"{path}: {key} says {own}, the server line says {listed}; keep one of them")


def _data_dir(found: Mapping[str, Entry], in_files: _Written) -> Path:
    if "dataDir" not in found or not found["dataDir"].value:
        raise in_files.without("dataDir", "/var/lib/zookeeper")
    return _mounted(_folder(found["dataDir"]), found)


def _log_dir(found: Mapping[str, Entry], data_dir: Path) -> Path:
    """The folder of logs; one that is the data directory under another name is the data directory."""
    if "dataLogDir" not in found:
        return data_dir
    folder = _folder(found["dataLogDir"])
    return data_dir if folder.resolve() == data_dir.resolve() else _mounted(folder, found)


def _mounted(folder: Path, found: Mapping[str, Entry]) -> Path:
    """``folder``, unless it would have to be made first and must not be."""
    made = found.get("datadir.autocreate")
    if made and not truth(made) and not (folder / DATA_FOLDER).is_dir():
        raise ConfigError(
            f"{made.where}: there is no {folder / DATA_FOLDER}, and {made.key}={made.value} forbids creating it; mount "
            "its disk, or create it"
        )
    return folder


def _folder(entry: Entry) -> Path:
    """A folder that is there is taken by whatever name; a new one is not made with quotes or a comment in its name."""
    folder = Path(entry.value)
    if re.search(r"^[\"']|\s#|\$\{", entry.value) and not folder.exists():
        raise wrong(entry, "the folder alone")
    return folder


def _me(peers: tuple[PeerSpec, ...], data_dir: Path, path: Path, my_id: int | None) -> PeerSpec:
    """The peer that this server is, if no file ``myid`` says so."""
    file = data_dir / "myid"
    if my_id is not None and all(spec.id != my_id for spec in peers):
        raise ConfigError(
            f"{path}: there is no server.{my_id}; choose from {', '.join(str(spec.id) for spec in peers)}"
        )
    my_id = read_my_id(data_dir) if my_id is None else my_id
    if my_id is None:
        raise ConfigError(f"{file}: is missing; write this server's number (N of its server.N line) into it")
    me = next((spec for spec in peers if spec.id == my_id), None)
    if me is None:
        raise ConfigError(f"{path}: there is no server.{my_id}, which {file} says this is; correct one")
    return me


def _version(found: Mapping[str, Entry]) -> int:
    """The version of the ensemble's configuration: what follows the last dot of the dynamic file's name, in hex."""
    if "dynamicConfigFile" not in found:
        return 0
    _, _, suffix = Path(found["dynamicConfigFile"].value).name.rpartition(".")
    try:
        return int(suffix, 16)
    except ValueError:
        return 0
