"""Explains why a ``peers.toml``, or a mapping of settings, does not fit its schema, and says what to write instead.

msgspec and tomllib report what they expected, in their own terms. This module looks at what the user probably meant. An
unknown key is looked up in the other tables, among ZooKeeper's keys, and among similar names, in that order.

Only the error path imports this module. A message never quotes a value other than an address or one of a fixed set of
choices, because the value may be a password.
"""

import re
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, Final

import msgspec
from msgspec import inspect

from trioquorum.config.zookeeper.keys import KEYS, reason_without_effect

Schema = type[msgspec.Struct]
"""The struct of a whole file. Each of its fields is a table, or a list of tables."""

PEER: Final = "peer"
ENSEMBLE: Final = "ensemble"
TOP: Final = ""
"""The table of the keys that precede the first header."""

LISTED_KEYS_MAX: Final = 12
"""A message lists the keys of a table if there are no more than this."""

_ADDRESSES: Final = {
    "quorum": ("tcp", 2881),
    "election": ("tcp", 3881),
    "client": ("tcp", 2181),
    "secure_client": ("tls", 2281),
    "observer_master": ("tcp", 2191),
    "admin": ("http", 8081),
}
"""The scheme and an example port for each address of a peer."""

_PEER_TABLE: Final = "write a [[peer]] table for each server, with its id and its quorum, election and client addresses"

_REPLACEMENTS: Final = {
    r"data(log)?(dir|directory|path)?": "the data directory is an option: use `trioquorum serve --data-dir DIR`",
    r"log(level|ging.*)?": "the log level is an option: use `trioquorum serve --log-level debug`",
    r"(my|server|peer|node)id|name": "write id in each [[peer]] table, and select one with `trioquorum serve --id`",
    r"(peers?|servers?|nodes?|members?)(\d.*)?": _PEER_TABLE,
    r"host(name)?|ip|addr(ess)?|url|port|listen|bind": (
        'a [[peer]] table has whole addresses, as in quorum = "tcp://127.0.0.1:2881", '
        'election = "tcp://127.0.0.1:3881" and client = "tcp://127.0.0.1:2181"'
    ),
    r"transport|protocol|scheme|websockets?": 'an address selects its transport, as in quorum = "ws://127.0.0.1:2881"',
    r"observer|peertype|type": 'write role = "observer" in the [[peer]] table of an observer',
    r"admintoken(file)?|token": "pass a file with `trioquorum serve --admin-token-file` or --link-token-file",
    r"datadirautocreate": "remove it, because a server always creates its data directory",
    r"fipsmode|admin(ratelimiter.*|restoreenabled|snapshotenabled)": "only a zoo.cfg sets this; see --config",
    r"electionalg": "remove it, because there is only one election algorithm",
    r"(heartbeat|election(timeout|time)).*": "heartbeats and their timeout follow tick_time_ms and sync_limit_ticks",
    r"cert(ificate)?(file)?|key": "key_file in [tls] or [peer_tls] names the key, and certificate_file its certificate",
    r"ca(cert)?(file)?": "trust_file in [tls] or [peer_tls] names the file of the certificate authority",
    r"skipacl": "write skip_acl in [auth]",
    r"ssl(quorum.*)|portunification": "TLS between servers is configured in [peer_tls]",
    r"ssl.*|clientportunification|clientcertreload": "TLS for clients is configured in [tls]",
    r"quorumauth.*": "authentication between servers is configured in [peer_sasl]",
    r"enforceauth.*|.*sasl(auth|failedclients)|kerberos.*|.*authenticationprovider.*": "configure this in [auth]",
    r"(session)?timeout(ms)?": (
        "clients choose their timeout, between min_session_timeout_ms and max_session_timeout_ms"
    ),
}
"""Advice for keys that have no counterpart under another name, by a pattern of the key's letters and digits."""

_ADDRESS_KEYS: Final = {
    r"clientport(address)?|client(addr(ess)?|url)": "client",
    r"secureclientport(address)?": "secure_client",
    r"quorum(port|addr(ess)?)|peerport": "quorum",
    r"election(port|addr(ess)?)": "election",
    r"observermasterport": "observer_master",
    r"admin(server)?(port|addr(ess)?|url)|adminenableserver|adminforcehttps|web|http|page|dashboard": "admin",
}
"""The address of a peer that replaces each of these keys."""


def explain_invalid(error: str, data: Mapping[str, Any], schema: Schema, *, in_file: bool = True) -> str:
    """Reword msgspec's ``error`` about ``data``. Without ``in_file``, the advice is for a mapping in Python."""
    found = re.fullmatch(r"(.*?)(?: - at `(?:key` in `)?\$\.?(.*)`)?", error, re.DOTALL)
    what, where = (found[1], found[2] or "") if found else (error, "")
    parts = re.fullmatch(r"(\w*)(?:\[(\d+)\])?\.?(\w*).*", where, re.DOTALL)
    assert parts is not None
    table, index, key = parts.groups()
    content = data.get(table) if table else data
    prefix = f"{table}." if table else ""
    if index is not None and isinstance(content, list):
        content = content[int(index)]
        has_id = isinstance(content, Mapping) and type(content.get("id")) is int
        prefix = f"peer {content['id']}: " if has_id else f"[[peer]] table number {int(index) + 1}: "
    content = content if isinstance(content, Mapping) else {}
    tables = _tables(schema)
    if unknown := re.fullmatch(r"Object contains unknown field `(.*)`", what, re.DOTALL):
        name, value = _dotted_key(unknown[1], content.get(unknown[1]), table)
        advice = _advise_on_key(name, value, table, tables, in_file=in_file)
        return f"{prefix}unknown key {name}; {advice}" if index else f"unknown key {prefix}{name}; {advice}"
    if missing := re.fullmatch(r"Object missing required field `(.*)`", what):
        if missing[1] == PEER:
            return f"no server is listed; {_PEER_TABLE}"
        example = _example(missing[1], None, content.get("id")) if table == PEER else ""
        return f"{prefix}{missing[1]} is missing; add it{example}"
    kind = tables.get(table, {}).get(key)
    if (odd := re.fullmatch(r"Invalid enum value (.*)", what)) and kind is not None:
        return f"{prefix}{key}: {odd[1]}; write {_describe_type(getattr(kind, 'item_type', kind), in_file=in_file)}"
    if what.startswith("Expected `") and kind is not None:
        example = _example(key, content.get(key), content.get("id")) if table == PEER else ""
        return f"{prefix}{key} must be {_describe_type(kind, in_file=in_file)}{example}"
    if what.startswith("Expected `") and table:
        if table == PEER:
            return f"peer is not a list of tables; {_PEER_TABLE}; the header has double brackets"
        return f"{table} must be {f'a table with the header [{table}]' if in_file else 'a dict'}"
    return f"{prefix}{key}".rstrip(".: ") + f": {what}" if where else what


def explain_unknown_setting(name: str, schema: Schema) -> str:
    """Explain an unknown top-level key of a mapping, which has the keys of ``[ensemble]`` and the other tables."""
    tables = _tables(schema)
    del tables[PEER]
    tables[ENSEMBLE] |= {each: kind for each, kind in tables.pop(TOP).items() if each not in (PEER, ENSEMBLE)}
    advice = _advise_on_key(name, None, ENSEMBLE, tables, in_file=False)
    if name == ENSEMBLE:
        advice = "pass the keys of [ensemble] at the top level"
    return f"unknown setting {name!r}; {advice}"


def advise_on_syntax(error: str, text: str, schema: Schema) -> str:
    """Say how to fix the line of ``text`` at which tomllib reported ``error``."""
    lines = text.split("\n")
    number = re.search(r"at line (\d+)", error)
    line = (lines[int(number[1]) - 1] if number else text.rstrip().rpartition("\n")[2]).strip()
    if line.startswith("["):
        if PEER in line.lower() and not re.search(r"peer_(tls|sasl)", line):
            return "begin the table of each server with [[peer]], in double brackets"
        return "write each header once, as in [ensemble], and put all its keys below it"
    if error.startswith("Cannot overwrite"):
        return "this key occurs twice in its table; remove one, or begin the next server with a line [[peer]]"
    if not (pair := re.match(r"([\w.-]+)\s*=\s*(.*)", line)):
        return "write each setting as name = value, each server below a line [[peer]], and each comment after #"
    key, value = pair.groups()
    tables = _tables(schema)
    table = next((name for name in (PEER, ENSEMBLE, *tables) if key in tables[name]), None)
    if table is None:
        is_zookeepers = key in KEYS or "." in key or key.lower() != key
        if is_zookeepers:
            return f"{key} is not a key of this file; {_advise_on_key(key, None, TOP, tables, in_file=True)}"
        return 'put text in straight double quotes, as in name = "text"'
    example = _example(key, value.strip("\"'“”,; ")) if table == PEER else ""
    if isinstance(tables[table][key], inspect.LiteralType):
        example = ", in quotes"
    return f"{key} must be {_describe_type(tables[table][key], in_file=True)}, alone on its line{example}"


def suggest_address(key: str, given: object, peer: object = 1) -> str:
    """Return the line that sets the address ``key`` of ``peer``, with the usable parts of the ``given`` value."""
    scheme, port = _ADDRESSES[key]
    port += peer - 1 if isinstance(peer, int) and 0 < peer < 10 else 0  # Peers on one machine need different ports.
    given = given if type(given) in (str, int) else ""
    parts = re.fullmatch(r"(?:([a-z+]+):/+)?([a-zA-Z][\w.-]*|[\d.]+\.\d+|\[[\w:]+\])?:?(\d{1,20})?", str(given).strip())
    if parts is not None and parts[3] and 0 < int(parts[3]) <= 0xFFFF:
        port = int(parts[3])
    return f'{key} = "{(parts and parts[1]) or scheme}://{(parts and parts[2]) or "127.0.0.1"}:{port}"'


def _example(key: str, given: object, peer: object = 1) -> str:
    """Return a clause with a valid line for a key of ``[[peer]]``, or an empty string."""
    if key in _ADDRESSES:
        return f", as in {suggest_address(key, given, peer)}"
    return ", as in id = 1" if key == "id" else ""


def _tables(schema: Schema) -> dict[str, dict[str, inspect.Type]]:
    """Return the type of each key of each table, including ``TOP``."""

    def fields(kind: inspect.Type) -> dict[str, inspect.Type]:
        kind = _without_none(kind)
        kind = kind.item_type if isinstance(kind, inspect.ListType) else kind
        assert isinstance(kind, inspect.StructType)
        return {field.encode_name: field.type for field in kind.fields}

    top = fields(inspect.type_info(schema))
    return {name: fields(kind) for name, kind in top.items()} | {TOP: top}


def _without_none(kind: inspect.Type) -> inspect.Type:
    if isinstance(kind, inspect.UnionType):
        return next(each for each in kind.types if not isinstance(each, inspect.NoneType))
    return kind


def _describe_type(kind: inspect.Type, *, in_file: bool) -> str:
    match _without_none(kind):
        case inspect.BoolType():
            return f"{'true or false' if in_file else 'True or False'}, without quotes"
        case inspect.IntType():
            return "a whole number, without quotes or a unit"
        case inspect.FloatType():
            return "a number, without quotes or a unit"
        case inspect.LiteralType(values=values):
            choices = sorted(str(each) or '""' for each in values)
            return f"{', '.join(choices[:-1])} or {choices[-1]}"
        case inspect.CollectionType():
            return 'a list, like ["a", "b"]'
        case inspect.DictType():
            return 'a table of strings, like {alice = "text"}' if in_file else "a dict of strings"
    return "a string in straight quotes"


def _dotted_key(name: str, value: object, table: str) -> tuple[str, object]:
    """Return a key like ZooKeeper's ``a.b`` and its value, which TOML has read as the key ``b`` of a table ``a``."""
    dotted, inner = name, value
    while isinstance(inner, Mapping) and inner:
        first = next(iter(inner))
        dotted, inner = f"{dotted}.{first}", inner[first]
    is_dotted = table != TOP or dotted in KEYS or reason_without_effect(dotted)
    return (dotted, inner) if is_dotted else (name, value)


def _letters(name: str) -> str:
    return re.sub(r"[^a-z0-9]", "", name.lower())


def _advise_on_key(
    name: str, value: object, table: str, tables: Mapping[str, Mapping[str, Any]], *, in_file: bool
) -> str:
    """Say what to write instead of the key ``name``, which ``table`` does not have."""

    def point_to(home: str, key: str) -> str:
        if home == TOP:
            return f"write the header {_header(key)}"
        if home == table:
            return f"did you mean {key}?"
        if not in_file:
            return f"it belongs in {home}, as in {home}={{{key!r}: ...}}"
        verb = "move it" if key == name else f"write {key}"
        return f"{verb} below the header {_header(home)}, because a key belongs to the header above it"

    is_table = isinstance(value, Mapping) or (isinstance(value, list) and any(isinstance(it, Mapping) for it in value))
    order = [TOP] if table == TOP and is_table else [table, *(each for each in tables if each != TOP)]
    places = {_letters(key): (home, key) for home in reversed(order) for key in tables[home]}
    letters = _letters(name.removeprefix("zookeeper.").removeprefix("trioquorum."))
    # ZooKeeper's digest.enabled is not our digest_enabled.
    if letters in places and name not in KEYS and not (letters == PEER and not is_table):
        return point_to(*places[letters])
    theirs = {_letters(key): each.setting for key, each in KEYS.items() if each.setting}
    if letters in theirs and (name.removeprefix("zookeeper.") in KEYS or "_" not in name):  # tick_time is a typo.
        home, _, key = theirs[letters].rpartition(".")
        home = home or ENSEMBLE
        place = "" if home == table else f" in {_header(home)}" if in_file else f" in {home}={{...}}"
        return f"that is ZooKeeper's name; write {key}{place}"
    if advice := _replacement(letters, value if isinstance(value, int) else None, in_file=in_file):
        return advice
    if reason := reason_without_effect(name.removeprefix("zookeeper.")):
        return f"remove this ZooKeeper setting: {reason.replace('trioquorum.', '')}"
    longer = [each for each in places if len(letters) > 3 and each.startswith(letters)]
    own = [each for each in places if places[each][0] == order[0]]
    completion = longer if len(longer) == 1 else []
    near = [each for each in completion if each in own] or get_close_matches(letters, own, 1, 0.8) or completion
    if near := near or get_close_matches(letters, own, 1, 0.7) or get_close_matches(letters, places, 1, 0.75):
        return point_to(*places[near[0]])
    if table == TOP:
        return f"remove it, or use one of the tables {', '.join(map(_header, tables[TOP]))}"
    if len(tables[table]) <= LISTED_KEYS_MAX:
        return f"remove it, or use one of {', '.join(tables[table])}"
    return "remove it, or look up its name in the manual's page Configuration"


def _replacement(letters: str, port: int | None, *, in_file: bool) -> str:
    """Return the advice for a key that an address, an option or a whole table replaces, or an empty string."""
    key = next((key for pattern, key in _ADDRESS_KEYS.items() if re.fullmatch(pattern, letters)), None)
    advice = next((text for pattern, text in _REPLACEMENTS.items() if re.fullmatch(pattern, letters)), "")
    if key is not None:
        advice = f"write {suggest_address(key, port)} in the server's [[peer]] table"
    if not in_file and re.search(r"\[\[peer\]\]|`trioquorum|quorum =", advice):
        return "servers, addresses, directories and logging are not settings; use the call's other arguments"
    return advice


def _header(table: str) -> str:
    return "[[peer]]" if table == PEER else f"[{table}]"
