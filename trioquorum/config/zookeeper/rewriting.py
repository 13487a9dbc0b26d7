"""Writes the membership to the files beside ``zoo.cfg``, in ZooKeeper's layout (quorum-protocol §19).

These files outlive the data directory, and they are the only record of the membership that ZooKeeper reads.

===========================  ==================================================================================
``zoo.cfg.dynamic.next``     a proposed membership with its ``version`` line; removed once it is decided
``zoo.cfg.dynamic.VERSION``  a committed membership
``zoo.cfg``                  points to the newest of those, and has no key that the dynamic file decides
``zoo.cfg.bak``              the last ``zoo.cfg`` that had server lines
===========================  ==================================================================================

Every file is replaced atomically, and the order is such that a server can start after a crash at any point: the dynamic
file exists before ``zoo.cfg`` points to it, and the proposal is removed last. ``zoo_cfg.py`` reads the files;
``peer/membership/dynamic_file.py`` decides when they are written.
"""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from trioquorum.config.checks import check_peers
from trioquorum.config.zookeeper.properties import read_logical_lines, read_properties
from trioquorum.config.zookeeper.servers import (
    CLIENT_KEYS,
    DYNAMIC_FILE_KEY,
    UNLISTED_PREFIX,
    dynamic_file_version,
    is_server_key,
    next_dynamic_file,
    parse_servers,
)
from trioquorum.system.platforms.files import flush_path, retry_if_in_use, set_owner
from trioquorum.system.platforms.paths import exists
from trioquorum.transport import WILDCARD_HOSTS, Address
from trioquorum.zab.membership import MembershipState, outranks
from trioquorum.zab.quorum import Member, QuorumConfig


def write_membership(zoo_cfg: Path, state: MembershipState, me: Member, clients: Sequence[Address]) -> None:
    """Bring the files beside ``zoo_cfg`` up to date with ``state``. Blocks.

    ``me`` is this server's entry, even if it is not a member, and ``clients`` are its client addresses under the
    committed membership.

    Raises:
        OSError: a file cannot be read or written; the files are still consistent.
        ConfigError: ``zoo.cfg`` is malformed, or its format cannot express the membership.
    """
    proposal = next_dynamic_file(zoo_cfg)
    if state.pending:
        _replace(proposal, _server_lines(state.last_seen, proposal) + f"\nversion={state.last_seen.version:x}", zoo_cfg)
    if state.committed.version:
        _write_committed(zoo_cfg, state.committed, me, clients)
    if not state.pending and exists(proposal):
        retry_if_in_use(proposal.unlink)
        flush_path(proposal.parent)


def _write_committed(zoo_cfg: Path, config: QuorumConfig, me: Member, clients: Sequence[Address]) -> None:
    text = zoo_cfg.read_bytes().decode(errors="surrogateescape")
    lines = list(_logical_lines(text, zoo_cfg))
    found = {key: value for key, value, _ in lines}
    listed_version = dynamic_file_version(found.get(DYNAMIC_FILE_KEY, ""))
    if listed_version and not outranks(config.version, listed_version):
        return
    file = zoo_cfg.with_name(f"{zoo_cfg.name}.dynamic.{config.version:x}")
    members = _server_lines(config, file)
    if me.id not in config.members:
        members += f"\n{UNLISTED_PREFIX}{QuorumConfig([me]).text().splitlines()[0]}"
    _replace(file, members, zoo_cfg)
    if any(map(is_server_key, found)):
        _replace(zoo_cfg.with_name(f"{zoo_cfg.name}.bak"), text, zoo_cfg)
    changes: dict[str, str | None] = dict.fromkeys(("peerType", *filter(is_server_key, found)))
    changes |= _client_keys(found, config.members.get(me.id, me), clients, listed=me.id in config.members)
    if len(config.voters) == 1 and found.get("standaloneEnabled") != "false":
        changes["standaloneEnabled"] = "false"  # The only voter would otherwise restart as a standalone server.
    if _host(me) in WILDCARD_HOSTS and _host(config.members.get(me.id, me)) not in WILDCARD_HOSTS:
        changes["quorumListenOnAllIPs"] = "true"  # The name by which others reach this server may not be bindable.
    changes[DYNAMIC_FILE_KEY] = file.as_posix()
    _replace(zoo_cfg, _edit(text, lines, changes), zoo_cfg)


def _host(member: Member) -> str:
    return Address.parse(member.quorum).host


def _server_lines(config: QuorumConfig, file: Path) -> str:
    """Return the lines of a dynamic file as ZooKeeper writes them: sorted, and without a final newline.

    Raises:
        ConfigError: a server would not start from these lines.
    """
    text = "\n".join(sorted(config.text().splitlines()[:-1]))
    check_peers(parse_servers({entry.key: entry for entry in read_properties(text, str(file))}, file), str(file))
    return text


def _client_keys(
    found: Mapping[str, str], member: Member, clients: Sequence[Address], *, listed: bool
) -> dict[str, str | None]:
    """Return the changes to the static client keys with which a restarted server listens on ``clients``."""
    changes: dict[str, str | None] = {}
    for (port_key, host_key, scheme), line in zip(CLIENT_KEYS, (member.client, member.secure_client), strict=True):
        address = next((each for each in clients if each.scheme == scheme), None)
        if listed and address is not None and str(address) == line:
            changes |= {port_key: None, host_key: None}
        elif address is not None and found.get(port_key) != str(address.port):
            changes |= {port_key: str(address.port), host_key: None if address.host == "0.0.0.0" else address.host}
    return changes


# Editing a properties file, keeping its comments, order, encoding and line endings

_BYTE_ORDER_MARK: Final = "\ufeff"
_Line = tuple[str, str, str]


def _logical_lines(text: str, file: Path) -> Iterator[_Line]:
    """Yield the key, value and source text of each line with its continuations. A comment has an empty key."""
    for entry, source in read_logical_lines(text.removeprefix(_BYTE_ORDER_MARK), str(file)):
        yield ("", "", source) if entry is None else (entry.key.strip(), entry.value.strip(), source)


def _edit(text: str, lines: Sequence[_Line], changes: Mapping[str, str | None]) -> str:
    """Apply ``changes`` to the ``lines`` of ``text``: ``None`` removes a key, and new keys are appended."""
    newline = "\r\n" if "\r\n" in text else "\n"
    unwritten = {key: f"{key}={_escape(value)}{newline}" for key, value in changes.items() if value is not None}
    kept = "".join(unwritten.pop(key, "") if key in changes else source for key, _, source in lines)
    if kept and not kept.endswith(("\r", "\n")):
        kept += newline
    if kept.endswith(("\\\n", "\\\r", "\\\r\n")):
        kept += newline  # A continuation at the end of the file would swallow the first appended line.
    return (_BYTE_ORDER_MARK if text.startswith(_BYTE_ORDER_MARK) else "") + kept + "".join(unwritten.values())


def _escape(value: str) -> str:
    """Escape a value so that Java, which reads the file as Latin-1, gets the same text."""
    return re.sub(r"[\\\x00-\x1f\x7f-\uffff]", lambda found: f"\\u{ord(found[0]):04x}", value)


def _replace(file: Path, text: str, zoo_cfg: Path) -> None:
    """Replace ``file`` atomically and durably. It gets the mode and owner of ``zoo_cfg``, which may hold secrets."""
    data, model = text.encode(errors="surrogateescape"), zoo_cfg.stat()
    if exists(file) and file.read_bytes() == data:
        return
    new = file.with_name(f".{file.name}.{os.getpid()}.tmp")
    try:
        new.touch(0o600)
        new.write_bytes(data)
        flush_path(new)
        with suppress(PermissionError):
            set_owner(new, model.st_uid, model.st_gid)
        new.chmod(model.st_mode & 0o777)
        retry_if_in_use(lambda: new.replace(file))
    except OSError as error:
        with suppress(OSError):
            new.unlink()
        raise OSError(error.errno, error.strerror, str(file)) from None
    flush_path(file.parent)
