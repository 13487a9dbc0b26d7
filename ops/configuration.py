"""Makes the page of all configuration keys, from their declarations: ``.venv/bin/python ops/configuration.py``."""

import ast
import inspect
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from trioquorum.config.security import AuthSettings, PeerSaslSettings, PeerTlsSettings, TlsSettings
from trioquorum.config.settings import FOUR_LETTER_WORDS, Settings
from trioquorum.config.zookeeper.keys import PROTECTIONS, WITHOUT_EFFECT
from trioquorum.config.zookeeper.zoo_cfg import ZOOKEEPER_KEYS
from trioquorum.limits import Limits, Throttles

PAGE: Final = Path(__file__).parent / "docs/configuration.md"
MARK: Final = "<!-- All below is made by ops/configuration.py from the declarations of the keys. -->\n"

TABLES: Final[Mapping[str, tuple[type[msgspec.Struct], str]]] = {
    "ensemble": (Settings, "What all peers share."),
    "limits": (Limits, "Bounds. Sizes are bytes, times are milliseconds."),
    "throttles": (Throttles, "What slows clients down; all of it is off by default."),
    "auth": (AuthSettings, "Identities that clients can prove, and whether they have to."),
    "tls": (TlsSettings, "What a client port for TLS needs. Files are PEM, or key stores of Java (PKCS12, JKS)."),
    "peer_tls": (PeerTlsSettings, "TLS between peers at `tcp://` addresses. Files are as those of `[tls]`."),
    "peer_sasl": (PeerSaslSettings, "How peers at `tcp://` addresses prove who they are, by SASL DIGEST-MD5."),
}


def page() -> str:
    """The hand-written beginning of the page as it is, and the tables as they should be."""
    begun = PAGE.read_text().partition(MARK)[0]
    return begun + MARK + "".join(f"\n{part}\n" for part in _parts())


def _parts() -> Iterator[str]:
    for table, (kind, about) in TABLES.items():
        yield f"## `[{table}]`\n\n{about}\n\n{_table(table, kind)}"
    yield (
        "## Keys of `zoo.cfg` without effect\n\nA server that finds one names it at the start.\n\n" + _without_effect()
    )
    refused = ", ".join(f"`{key}`" for key in sorted(PROTECTIONS))
    yield (
        "## Keys of `zoo.cfg` that are refused\n\nThey enable a protection that is not supported. With one of them a "
        f"server does not start, unless its\nvalue is `false` or empty: {refused}."
    )


def _without_effect() -> str:
    """The keys that share a reason stand together."""
    reasons: dict[str, list[str]] = {}
    for key, reason in WITHOUT_EFFECT.items():
        reasons.setdefault(reason, []).append(f"`{key}`")
    return _rows("keys", "why", rows=((", ".join(keys), reason) for reason, keys in reasons.items()))


def _table(table: str, kind: type[msgspec.Struct]) -> str:
    prefix = "" if kind is Settings else f"{table}."
    about = documented(kind)
    rows = (
        (
            f"`{field.name}`",
            _default(field),
            f"`{key}`" if (key := ZOOKEEPER_KEYS.get(prefix + field.name)) else "",
            about[field.name],
        )
        for field in msgspec.structs.fields(kind)
    )
    return _rows("key", "default", "in `zoo.cfg`", "meaning", rows=rows)


def documented(kind: type[msgspec.Struct]) -> dict[str, str]:
    """Field → the docstring below its declaration; what a kind declares again overrides it."""
    base = kind.__base__
    inherited = documented(base) if base is not None and base is not msgspec.Struct else {}
    (declared,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(declared, ast.ClassDef)
    found = {}
    for field, below in zip(declared.body, declared.body[1:], strict=False):
        if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant):
            found[ast.unparse(field.target)] = " ".join(str(below.value.value).replace("``", "`").split())
    return inherited | found


def _default(field: msgspec.structs.FieldInfo) -> str:
    if field.default is msgspec.NODEFAULT:
        return "" if field.default_factory is not msgspec.NODEFAULT else "required"
    match field.default:
        case bool():
            return str(field.default).lower()
        case frozenset() if field.default == FOUR_LETTER_WORDS:
            return "all"
        case frozenset() | tuple():
            return ", ".join(f"`{each}`" for each in sorted(field.default))
        case int() if "_bytes" in field.name:
            return _size(field.default)
        case int() if field.default >= 10_000:
            return f"{field.default:_}"
        case "" | None:
            return ""
    return str(field.default)


def _size(count: int) -> str:
    for unit, size in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if count > 0 and count % size == 0:
            return f"{count // size} {unit}"
    return str(count)


def _rows(*head: str, rows: Iterable[tuple[str, ...]]) -> str:
    lines = [head, tuple("---" for _ in head), *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


if __name__ == "__main__":
    PAGE.write_text(page())
