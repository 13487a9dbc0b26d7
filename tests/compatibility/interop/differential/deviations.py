"""Predicates for the intentional differences from ZooKeeper; ``deviations.toml`` gives the reason for each rule."""

import re
import tomllib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from tests.compatibility.interop.differential.steps import RECORDS, SET_WATCHES, Request, Say, Step
from trioquorum.errors import Code, PeerProtocolError
from trioquorum.tree.paths import CONFIG
from trioquorum.wire.client import decode_multi, decode_multi_read
from trioquorum.wire.jute import Record, Text
from trioquorum.wire.records import (
    Acl,
    CreateFlag,
    CreateRequest,
    CreateTtlRequest,
    Op,
    PathTypeRequest,
    PathWatchRequest,
    ReconfigRequest,
    SetAclRequest,
    SetWatches,
    SetWatches2,
)

TABLE: Final[dict[str, list[dict[str, str]]]] = tomllib.loads(
    Path(__file__).with_name("deviations.toml").read_text(encoding="utf-8")
)

_CREATES: Final = (Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER)
_FLAGS: Final = frozenset(CreateFlag)
_TTL_FLAGS: Final = (CreateFlag.PERSISTENT_WITH_TTL, CreateFlag.PERSISTENT_SEQUENTIAL_WITH_TTL)
_CONFIG_MTIME: Final = re.compile(r"\(0, 'now'\)(?=, 'versions': \(-1, )")  # no other node has such a version
_MODES: Final = {"persistent": "persistent", "recursive": "recursive"}

Answer = Any
Modes = Mapping[Text, str]
"""Maps a path to the mode of the client's first watch on it: once, persistent or recursive."""


def not_sent(request: Request, modes: Modes) -> str | None:
    """Return the rule that excludes ``request`` from the comparison, if any. ``modes`` are its client's watch modes."""
    return next((row["rule"] for row in TABLE["not_sent"] if _NOT_SENT[row["rule"]](request, modes)), None)


def watched(request: Request) -> list[tuple[Text, str]]:
    """Return the paths that a request watches if it succeeds, each with its watch mode."""
    try:
        if request.op in (Op.EXISTS, Op.GET_DATA, Op.GET_CHILDREN, Op.GET_CHILDREN2):
            read = PathWatchRequest.decode(request.body)
            return [(read.path, "once")] if read.watch else []
        if request.op == Op.ADD_WATCH:
            asked = PathTypeRequest.decode(request.body)
            return [(asked.path, "recursive" if asked.type else "persistent")]
        if request.op in SET_WATCHES:
            again = (SetWatches2 if request.op == Op.SET_WATCHES2 else SetWatches).decode(request.body)
            return [
                (path, _MODES.get(name, "once"))
                for name in again.__struct_fields__[1:]
                for path in getattr(again, name) or ()
            ]
    except PeerProtocolError:
        pass
    return []


def second_mode(request: Request, modes: Modes) -> bool:
    """Match a request that watches a path in a second mode, also within the same request."""
    asked = watched(request)
    return len(set(asked)) > len({path for path, _ in asked}) or any(modes.get(path, how) != how for path, how in asked)


def type_of_persistent(request: Request, modes: Modes) -> bool:
    """Match watcher types that ZooKeeper 3.8 applies to all modes, or ignores as unknown, on a persistent watch."""
    asked = _watcher(request)
    types = (1, 2) if request.op == Op.CHECK_WATCHES else (1, 2, 4, 5)
    return asked is not None and asked.type in types and modes.get(asked.path, "once") != "once"


def _watcher(request: Request) -> PathTypeRequest | None:
    """Decode a checkWatches or removeWatches request; return None for other or malformed requests."""
    if request.op not in (Op.CHECK_WATCHES, Op.REMOVE_WATCHES):
        return None
    try:
        return PathTypeRequest.decode(request.body)
    except PeerProtocolError:
        return None


def mode_mismatch(request: Request, _: Modes) -> bool:
    return any(_mismatch(op, record, multi=request.op == Op.MULTI) for op, record in _parts(request))


def _parts(request: Request) -> list[tuple[int, Record]]:
    try:
        if request.op == Op.MULTI:
            return decode_multi(request.body)
        if request.op == Op.MULTI_READ:
            return decode_multi_read(request.body)
        if request.op in _CREATES:
            return [(request.op, CreateRequest.decode(request.body))]
        if request.op == Op.CREATE_TTL:
            return [(request.op, CreateTtlRequest.decode(request.body))]
        if request.op == Op.SET_ACL:
            return [(request.op, SetAclRequest.decode(request.body))]
    except PeerProtocolError:
        pass
    return []


def _mismatch(op: int, record: Record, *, multi: bool) -> bool:
    if isinstance(record, CreateTtlRequest):
        return record.flags not in _TTL_FLAGS
    if isinstance(record, CreateRequest):
        if multi:  # where flags alone tell a container
            return record.flags in _TTL_FLAGS
        return (op == Op.CREATE_CONTAINER) != (record.flags == CreateFlag.CONTAINER)
    return False


def unknown_flags_in_multi(request: Request, _: Modes) -> bool:
    creates = [it for _, it in _parts(request) if isinstance(it, CreateRequest | CreateTtlRequest)]
    return request.op == Op.MULTI and any(it.flags not in _FLAGS for it in creates)


def create2_in_multi(request: Request, _: Modes) -> bool:
    return request.op == Op.MULTI and any(op == Op.CREATE2 for op, _ in _parts(request))


def negative_count(request: Request, _: Modes) -> bool:
    try:
        if request.op in RECORDS:
            RECORDS[request.op].decode(request.body)
        elif request.op == Op.MULTI:
            decode_multi(request.body)
    except PeerProtocolError as error:
        return str(error).startswith("invalid vector length: -")
    return False


def broken_reconfig(request: Request, _: Modes) -> bool:
    try:
        if request.op == Op.RECONFIG:
            ReconfigRequest.decode(request.body)
    except PeerProtocolError:
        return True
    return False


def watch_without_path(request: Request, _: Modes) -> bool:
    asked = _watcher(request)
    if asked is None:
        return any(path is None for path, _ in watched(request))
    return asked.path is None or (request.op == Op.CHECK_WATCHES and not asked.path.startswith("/"))


def ipv6_acl(request: Request, _: Modes) -> bool:
    return any(":" in (entry.id or "") for entry in _entries(request) if entry.scheme == "ip")


def null_among_others(request: Request, _: Modes) -> bool:
    entries = _entries(request)
    return len(entries) > 1 and any(entry.scheme is None or entry.id is None for entry in entries)


def null_in_multi(request: Request, _: Modes) -> bool:
    return request.op in (Op.MULTI, Op.MULTI_READ) and (
        any(entry.scheme is None or entry.id is None for entry in _entries(request))
        or any(getattr(record, "path", "") is None for _, record in _parts(request))
    )


def _entries(request: Request) -> list[Acl]:
    records = [record for _, record in _parts(request)]
    return [
        entry
        for record in records
        if isinstance(record, CreateRequest | CreateTtlRequest | SetAclRequest)
        for entry in record.acl or ()
    ]


def check_alone(request: Request, _: Modes) -> bool:
    """Match a check outside a multi, on which trioquorum closes the connection."""
    return request.op == Op.CHECK


def delete_container(request: Request, _: Modes) -> bool:
    return request.op == Op.DELETE_CONTAINER


def sasl_login(request: Request, _: Modes) -> bool:
    return request.op == Op.SASL


def create_session(request: Request, _: Modes) -> bool:
    return request.op == Op.CREATE_SESSION


_NOT_SENT: Final[dict[str, Callable[[Request, Modes], bool]]] = {
    rule.__name__: rule
    for rule in (
        mode_mismatch,
        check_alone,
        delete_container,
        create_session,
        sasl_login,
        ipv6_acl,
        broken_reconfig,
        negative_count,
        watch_without_path,
        create2_in_multi,
        unknown_flags_in_multi,
        null_among_others,
        null_in_multi,
        second_mode,
        type_of_persistent,
    )
}


def malformed_write(request: Request) -> bool:
    """Match a write whose body cannot be decoded."""
    try:
        if request.op == Op.MULTI:
            decode_multi(request.body)
        elif request.op in (*_CREATES, Op.CREATE_TTL, Op.DELETE, Op.SET_DATA, Op.SET_ACL):
            RECORDS[request.op].decode(request.body)
    except PeerProtocolError:
        return True
    return False


_NOT_SENT_TO_3_10: Final[dict[str, Callable[[Request], bool]]] = {"malformed_write": malformed_write}


def filter_for_3_10(steps: list[Step]) -> list[Step]:
    """Return ``steps`` without the requests that are excluded from the comparison with ZooKeeper 3.10."""
    rules = [_NOT_SENT_TO_3_10[row["rule"]] for row in TABLE["not_sent_to_3_10"]]
    kept: list[Step] = []
    for step in steps:
        if not isinstance(step, Say):
            kept.append(step)
        elif requests := [it for it in step.requests if not any(rule(it) for rule in rules)]:
            kept.append(Say(step.slot, requests))
    return kept


def event_zxid(step: Step, java: Answer, ours: Answer) -> bool:
    """Match watch events that differ only in their zxid."""
    del step
    return bool(java[0] == "event" == ours[0] and java[1] == -1 and (*java[:1], *java[2:]) == (*ours[:1], *ours[2:]))


def null_id(step: Step, java: Answer, ours: Answer) -> bool:
    """Match a request with a null ACL scheme or id, on which both servers fail."""
    if not isinstance(step, Say) or java[0] != "reply" or java[4] != Code.MARSHALLINGERROR:
        return False
    entries = [entry for request in step.requests if request.op == java[1] for entry in _entries(request)]
    return _same_but_error(java, ours, Code.INVALIDACL) and any(it.scheme is None or it.id is None for it in entries)


def watcher_type(step: Step, java: Answer, ours: Answer) -> bool:
    """Match replies about watcher types 4 and 5; other tests check trioquorum's reply."""
    if not isinstance(step, Say) or java[0] != "reply" or java[1] not in (Op.CHECK_WATCHES, Op.REMOVE_WATCHES):
        return False
    types = {asked.type for request in step.requests if (asked := _watcher(request)) is not None}
    return java[4] == Code.MARSHALLINGERROR and bool(types & {4, 5}) and _same_but_error(java, ours, ours[4])


def unchecked_exists(step: Step, java: Answer, ours: Answer) -> bool:
    """Match an exists, or a barrier's read of the root, that only trioquorum denies. ``afterwards`` removes
    the watch.
    """
    del step
    if java[0] == "root":
        return java[2] == Code.OK and ours == ("root", java[1], Code.NOAUTH, "")
    return (
        java[0] == "reply" and java[1] == Op.EXISTS and java[4] == Code.OK and _same_but_error(java, ours, Code.NOAUTH)
    )


def failed_multi_read(step: Step, java: Answer, ours: Answer) -> bool:
    """Match a multiRead that fails as a whole, when only the reply's body differs."""
    del step
    return java[0] == "reply" and java[1] == Op.MULTI_READ and java[4] != Code.OK and (*java[:5], "") == ours


def config_mtime(step: Step, java: Answer, ours: Answer) -> bool:
    """Match replies that differ only in the mtime of the config znode."""
    about = isinstance(step, Say) and any(CONFIG.encode() in request.body for request in step.requests)
    return about and _CONFIG_MTIME.sub("(0, 0)", repr(java)) == repr(ours)


def afterwards(step: Step, rule: str) -> Step | None:
    """Return the step that both servers must run so that a difference under ``rule`` does not affect later steps."""
    if rule != "unchecked_exists" or not isinstance(step, Say):
        return None
    paths = [PathWatchRequest.decode(it.body).path for it in step.requests if it.op == Op.EXISTS and watched(it)]
    if not paths:
        return None
    return Say(step.slot, [Request(Op.REMOVE_WATCHES, PathTypeRequest(path, 2).encode()) for path in paths])


def checked_for_anybody(step: Step, java: Answer, ours: Answer) -> bool:
    """Match a checkWatches that succeeds on ZooKeeper and gives NOWATCHER on trioquorum, but not the reverse."""
    del step
    found = java[0] == "reply" and java[1] == Op.CHECK_WATCHES and java[4] == Code.OK
    return found and _same_but_error(java, ours, Code.NOWATCHER)


def _same_but_error(java: Answer, ours: Answer, error: int) -> bool:
    return bool((*java[:4], error) == ours[:5])


_ANSWERS: Final[dict[str, Callable[[Step, Answer, Answer], bool]]] = {
    rule.__name__: rule
    for rule in (
        event_zxid,
        null_id,
        watcher_type,
        checked_for_anybody,
        unchecked_exists,
        failed_multi_read,
        config_mtime,
    )
}


def meant(step: Step, java: Answer, ours: Answer) -> str | None:
    """Return the rule that allows these two responses to differ, if any."""
    return next((row["rule"] for row in TABLE["answer"] if _ANSWERS[row["rule"]](step, java, ours)), None)
