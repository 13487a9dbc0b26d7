"""A subtree as a JSON file, as ``trioquorum export`` and the web page write it.

::

    {"format": "znodes", "version": 1, "top": "/config", "znodes": [
      {"path": "", "text": "...", "acl": ["world:anyone:cdrwa"], "sequence": 7},
      {"path": "/app", "base64": "AP8=", "acl": ["digest:ann:hash:r"]}]}

Paths are relative to ``top``, parents first. Without ``text`` and ``base64`` the data is null. ``sequence`` is the next
sequence number, if it differs from the number of children in the file. ``kind`` is ``container``, or ``ttl``
with ``ttl_ms``; without it the znode is persistent. ``changed`` marks a container that the servers keep, because its
data or ACL was set. Unknown and repeated keys are errors.
"""

import base64
import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Annotated, Final, Literal

import msgspec

from trioquorum.bulk.types import CurrentZnode, TargetZnode, is_masked
from trioquorum.errors import ConfigError
from trioquorum.wire.records import Acl, Perm

_PERMS_BY_LETTER: Final = {"r": Perm.READ, "w": Perm.WRITE, "c": Perm.CREATE, "d": Perm.DELETE, "a": Perm.ADMIN}
_ACL_ENTRY: Final = re.compile(r"([^:]+):(.*):([rwcda]*)", re.DOTALL)
_RELATIVE_PATH: Final = re.compile(r"(/(?!\.\.?(/|\Z))[^/\x00-\x1f\x7f-\x9f]+)*")
_BINARY: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")
_ARCHIVES: Final = {
    b"\x1f\x8b": "gzip",
    b"BZh": "bzip2",
    b"\xfd7zXZ\0": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"PK\x03\x04": "zip",
}
_BEFORE_JSON: Final = b"\xef\xbb\xbf\xff\xfe\0 \t\r\n"
"""The bytes of byte order marks and of white space, in UTF-8, UTF-16 and UTF-32."""


def encode_export(top: str, nodes: Mapping[str, CurrentZnode | TargetZnode]) -> Iterator[str]:
    """Yield the lines of the file for ``nodes``, which are ``top`` and its descendants, parents first."""
    children = Counter(path.rpartition("/")[0] or "/" for path in nodes if path != top)
    yield f'{{"format": "znodes", "version": 1, "top": {json.dumps(top)}, "znodes": [\n'
    for number, (path, node) in enumerate(nodes.items(), 1):
        entry: dict[str, object] = {"path": "" if path == top else path.removeprefix(top.rstrip("/"))}
        entry |= _encode_data(node.data)
        entry["acl"] = [format_acl_entry(each) for each in node.acl or ()]
        if node.sequence not in (None, children[path]):
            entry["sequence"] = node.sequence
        if node.kind in ("container", "ttl"):
            entry |= {"kind": node.kind} | ({"ttl_ms": node.ttl_ms} if node.kind == "ttl" else {})
        if node.kind == "container" and node.was_changed:
            entry["changed"] = True
        yield json.dumps(entry) + (",\n" if number < len(nodes) else "\n")
    yield "]}\n"


def _encode_data(data: bytes | None) -> dict[str, str]:
    if data is None:
        return {}
    text = data.decode(errors="replace")
    return (
        {"text": text}
        if text.encode() == data and not _BINARY.search(text)
        else {"base64": base64.b64encode(data).decode()}
    )


def looks_like_export(data: bytes) -> bool:
    """Return whether ``data`` begins like JSON or like a compressed file, and so is not a ``zoo.cfg``."""
    return data.startswith(tuple(_ARCHIVES)) or data.lstrip(_BEFORE_JSON)[:1] in (b"{", b"[")


def decode_export(data: bytes, target: str | None = None) -> tuple[str, dict[str, TargetZnode]]:
    """Parse a file in UTF-8, UTF-16 or UTF-32. Return its ``top``, or ``target``, and the znodes there, parents first.

    Raises:
        ConfigError: the file is invalid.
    """
    file = _parse(data)
    top = file.top if target is None else target
    if top != "/" and not (top and _RELATIVE_PATH.fullmatch(top)):
        raise ConfigError(f"{top!r} is not a znode path; expected a value like /app/name")
    if not file.znodes:
        raise ConfigError("the file has no znodes")
    nodes: dict[str, TargetZnode] = {}
    for number, entry in enumerate(file.znodes, 1):
        path = top.rstrip("/") + entry.path or "/"
        try:
            if not _RELATIVE_PATH.fullmatch(entry.path):
                raise ConfigError("the path is invalid")
            if path in nodes:
                raise ConfigError("duplicate path")
            if entry.path and (path.rpartition("/")[0] or "/") not in nodes:
                raise ConfigError("its parent must come before it")
            nodes[path] = _decode_entry(path, entry)
        except ConfigError as error:
            raise ConfigError(f"znode {number} of the file, {entry.path!r}: {error}") from None
    return top, nodes


def _parse(data: bytes) -> "_File":
    for magic, name in _ARCHIVES.items():
        if data.startswith(magic):
            raise ConfigError(f"the file is compressed with {name}; decompress it first")
    try:
        return msgspec.convert(json.loads(data, object_pairs_hook=_unique_keys), _File)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"not an export of znodes: line {line} is not valid Unicode; save the file as UTF-8"
        ) from None
    except json.JSONDecodeError as error:
        problem = f"invalid JSON: {error}" if data.strip() else "the file is empty"
        raise ConfigError(f"not an export of znodes: {problem}") from None
    except (msgspec.ValidationError, ValueError, RecursionError) as error:
        keys = f"; the keys of a znode are {', '.join(_Entry.__struct_fields__)}" if "field" in str(error) else ""
        raise ConfigError(f"not an export of znodes: {error}{keys if '$.znodes' in str(error) else ''}") from None


def _unique_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    found = dict(pairs)
    if len(found) < len(pairs):
        [(key, _)] = Counter(key for key, _ in pairs).most_common(1)
        where = f" in the znode {found['path']!r}" if "path" in found else ""
        raise ValueError(f"the key {key!r} occurs twice{where}")
    return found


def _decode_entry(path: str, entry: "_Entry") -> TargetZnode:
    if entry.text is not None and entry.base64 is not None:
        raise ConfigError('it has both "text" and "base64"')
    if (entry.kind == "ttl") != (entry.ttl_ms is not None):
        raise ConfigError('"kind": "ttl" and "ttl_ms" must be given together')
    if not entry.acl:
        raise ConfigError("its ACL is empty")
    acl = [parse_acl_entry(each) for each in entry.acl]
    if is_masked(acl):
        raise ConfigError("its ACL has x instead of a password hash; `trioquorum digest` prints the id of a user")
    try:
        "".join((path, *entry.acl)).encode()
        data = entry.base64 if entry.text is None else entry.text.encode()
    except UnicodeEncodeError:
        raise ConfigError('it has an unpaired surrogate, which is not text; use "base64" for binary data') from None
    return TargetZnode(
        path=path,
        data=data,
        acl=acl,
        kind=entry.kind,
        ttl_ms=entry.ttl_ms,
        sequence=entry.sequence,
        was_changed=entry.changed,
    )


def format_acl_entry(entry: Acl) -> str:
    """Format an ACL entry as ``scheme:id:perms``, with zkCli's permission letters."""
    return (
        f"{entry.scheme}:{entry.id}:{''.join(letter for letter, bit in _PERMS_BY_LETTER.items() if entry.perms & bit)}"
    )


def parse_acl_entry(text: str) -> Acl:
    """Parse ``scheme:id:perms``.

    Raises:
        ConfigError: the entry is malformed.
    """
    found = _ACL_ENTRY.fullmatch(text)
    if found is None:
        raise ConfigError(f"{text}: expected an ACL like world:anyone:r; the letters are {''.join(_PERMS_BY_LETTER)}")
    return Acl(sum(_PERMS_BY_LETTER[letter] for letter in set(found[3])), found[1], found[2])


class _Entry(msgspec.Struct, forbid_unknown_fields=True):
    path: str
    acl: list[str]
    text: str | None = None
    base64: bytes | None = None
    sequence: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)] | None = None
    kind: Literal["persistent", "container", "ttl"] = "persistent"
    ttl_ms: Annotated[int, msgspec.Meta(gt=0, lt=1 << 40)] | None = None
    changed: bool = False


class _File(msgspec.Struct, forbid_unknown_fields=True):
    format: Literal["znodes"]
    version: Literal[1]
    top: str
    znodes: list[_Entry]
