"""Answers questions about the past of a tree, as JSON objects: what changed, who changed it, and what was there.

``answer`` takes a ``HistoryQuery`` and replays the files by ``offline/replay.py``. Before it are its two helpers: the
parser of moments (a zxid, a time of day, or an age), and ``KnownClients``, which maps sessions to addresses and
identities. ``cli/history.py`` calls it for a data directory, and ``offline/history_worker.py`` for an admin port.
"""

import difflib
import hashlib
import json
import os
import re
from collections import deque
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, Literal

import msgspec
import trio

from trioquorum.errors import ConfigError
from trioquorum.offline.json_format import Json, describe_acl, describe_data, describe_node, mask_acls, mask_hash
from trioquorum.offline.replay import Change, Files, HistoryStart, Replay, Subtree, Version, zxid_at
from trioquorum.tree.acl import AclList, Identity, allowed
from trioquorum.tree.paths import validate_path
from trioquorum.wire.records import Perm
from trioquorum.wire.zxid import hexadecimal

# When: a transaction, a time of day, or an age, as people write it.

UNITS_MS: Final = {"s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}
ZXID_MAX: Final = (1 << 63) - 1

_LENGTHS: Final = re.compile(r"(?:(\d+(?:\.\d+)?)\s*([smhdw])[a-z]*\s*)", re.IGNORECASE)
_AGO: Final = re.compile(rf"{_LENGTHS.pattern}+(?:ago)?", re.IGNORECASE)
_TIME_ONLY: Final = re.compile(r"\d\d?:\d\d(:\d\d(\.\d+)?)?(\s*UTC|Z)?")


def parse_moment(text: str, now_ms: int) -> tuple[int | None, int]:
    """A zxid, or None and milliseconds since 1970.

    ``0x100000001`` is a zxid, ``2h``, ``1h 30m`` and ``10m ago`` are times before ``now_ms``, ``2026-05-04 13:20`` and
    ``13:20`` are UTC unless they name an offset.

    Raises:
        ConfigError: it is none of these.
    """
    text = text.strip()
    if re.fullmatch(r"0x[0-9a-f]+", text, re.IGNORECASE) and int(text, 16) <= ZXID_MAX:
        return int(text, 16), 0
    if _AGO.fullmatch(text):
        lengths = _LENGTHS.findall(text)
        return None, now_ms - int(sum(float(number) * UNITS_MS[unit.lower()] for number, unit in lengths))
    try:
        if _TIME_ONLY.fullmatch(text):
            text = f"{datetime.fromtimestamp(now_ms / 1000, UTC):%Y-%m-%d} {text.zfill(5)}"
        moment = datetime.fromisoformat(re.sub(r"\s*UTC$", "Z", text))
        moment = moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)
        return None, int(moment.timestamp() * 1000)
    except (ValueError, OverflowError):
        raise ConfigError(
            f"{text!r} is not a moment; write a zxid (0x100000001), a time like '2026-05-04 13:20' (UTC), or '10m ago'"
        ) from None


async def zxid_of_moment(text: str, files: Files, now_ms: int) -> int:
    """The last transaction up to then.

    Raises:
        ConfigError: it is no moment.
    """
    await trio.lowlevel.checkpoint()
    zxid, time_ms = parse_moment(text, now_ms)
    return await zxid_at(files, time_ms) if zxid is None else zxid


# The client of a session: a server keeps the addresses and identities of its clients in a file beside its data.
#
# One JSON object a line, the oldest first, as ``admin/event_file.py`` writes them. The log itself knows sessions only.

CLIENTS_FILE: Final = "clients.jsonl"
"""Its name in the data directory of a peer."""

BYTES_MAX: Final = 8 << 20


class _Client(msgspec.Struct):
    session: int
    address: str = ""
    identities: list[str] = []


class _Line(msgspec.Struct):
    fact: _Client


_decoder: Final = msgspec.json.Decoder(_Line)


class KnownClients:
    """What a file says; nothing without it. With ``sessions`` only those are read."""

    def __init__(self, file: Path, sessions: Container[str] | None = None) -> None:
        self._file = file
        self._sessions = sessions
        self._inode = self._at = 0
        self._by_session: dict[str, _Client] = {}
        self.refresh()

    def refresh(self) -> None:
        """Read what was added since."""
        with suppress(OSError), self._file.open("rb") as opened:
            if (inode := os.fstat(opened.fileno()).st_ino) != self._inode:  # Its older half was cut off.
                self._inode, self._at = inode, 0
            opened.seek(self._at)
            for line in opened:
                if not line.endswith(b"\n"):
                    break  # It is being written.
                self._at += len(line)
                self._add(line)

    def _add(self, line: bytes) -> None:
        try:
            client = _decoder.decode(line).fact
        except (msgspec.DecodeError, UnicodeDecodeError):
            return  # Cut by a crash.
        session = hexadecimal(client.session)
        if self._sessions is None or session in self._sessions:
            known = self._by_session.setdefault(session, client)
            known.address = client.address or known.address
            # Earlier versions wrote password hashes into the file.
            known.identities = [mask_hash(each) for each in client.identities] or known.identities

    def describe(self, entry: Json) -> None:
        """Add what is known of the session that ``entry`` names."""
        entry |= self.known(entry.get("session"))

    def known(self, session: str | None) -> Json:
        """``client`` is the address of a session's client; ``identities`` are there if it proved any."""
        client = self._by_session.get(session) if session else None
        if client is None:
            return {}
        return {"client": client.address} | ({"identities": client.identities} if client.identities else {})


COUNT: Final = 1000
"""Changes that are shown unless more are asked for."""

HELD_BYTES_MAX: Final = 64 << 20
"""Data of changes that are held until the newest is found; with more the oldest are left out."""

DIFF_LINES_MAX: Final = 2000
"""Longer texts are compared by size and digest only: finding the lines that moved takes the square of this."""

DIFF_CHARS_MAX: Final = 64 << 10
CONTEXT_LINES: Final = 1
LONG_LINE: Final = 60


class HistoryQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What somebody wants to know of ``path``.

    ``changes``: all from the moment ``first`` to ``last``, newest first, the last ``count`` of them (0: all); with
    ``below`` those of all znodes below it, too. ``tree``: what was there at the moment ``at``, ``depth`` levels of it.

    Moments are text as ``parse_moment`` reads it, empty for the beginning and the present. ``committed`` is the last
    transaction that counts: the log of a server that runs may go on with some that never do. ``reader`` is who asks,
    None for somebody who may read everything.
    """

    want: Literal["changes", "tree"]
    path: str
    below: bool = False
    first: str = ""
    last: str = ""
    count: int = COUNT
    at: str = ""
    depth: int | None = None
    committed: int | None = None
    reader: list[Identity] | None = None

    def check(self, now_ms: int) -> None:
        """Refuse what makes no sense, before any file is read.

        Raises:
            ConfigError: it does not.
        """
        if not validate_path(self.path):
            raise ConfigError(f"{self.path!r} is not a znode path; write it like /app/name")
        for text in filter(None, (self.first, self.last, self.at)):
            parse_moment(text, now_ms)
        if self.count < 0 or (self.depth is not None and self.depth < 0):
            raise ConfigError("the number of changes or levels must not be negative")


# Changes


class _Newest:
    """The newest changes, as many as may be held."""

    def __init__(self, count: int) -> None:
        self.kept: deque[tuple[Change, int]] = deque()
        self.left_out = 0
        self._count = count
        self._bytes = 0

    def add(self, change: Change) -> None:
        # What was there before is the data of an older change, or was that.
        size = len(change.path) + sum(len(each.data or b"") for each in (change.after, change.before) if each)
        self.kept.append((change, size))
        self._bytes += size
        while len(self.kept) > 1 and (self._bytes > HELD_BYTES_MAX or (self._count and len(self.kept) > self._count)):
            self._bytes -= self.kept.popleft()[1]
            self.left_out += 1

    def pop_all(self) -> list[Change]:
        """Them, oldest first; nothing is held then."""
        taken = [change for change, _ in self.kept]
        self.kept.clear()
        self._bytes = 0
        return taken


async def answer(
    files: Files,
    question: HistoryQuery,
    now_ms: int,
    on_object: Callable[[Json], object],
    more: Callable[[], Awaitable[int | None]] | None = None,
) -> None:
    """Hand the answer to ``on_object``: an object for each change or znode, then a last one without a ``path`` that
    has the remaining information.

    With ``more``, changes come oldest first, and go on to come: it waits until there may be some, and gives the last
    transaction that is ``committed`` then.

    Raises:
        ConfigError: the question makes no sense, or is about times of which nothing is left.
        StorageError: nothing can be read.
    """
    question.check(now_ms)
    if question.want == "tree":
        await _tree(files, question, now_ms, on_object)
        return
    first, last = await _range(files, question, now_ms)
    newest = _Newest(question.count)

    def add(change: Change) -> None:
        if change.zxid >= first:
            newest.add(change)

    replay = Replay(files, Subtree(question.path, None if question.below else 0), add, reader=question.reader)
    await replay.load_snapshot(first - 1, exact=True)
    await replay.apply_until(last)
    kept, left_out = newest.pop_all(), newest.left_out
    for change in kept if more is not None else reversed(kept):
        on_object(describe_change(change, question.reader))
    begins = await HistoryStart.first(files)
    on_object(
        {
            "seen_from": None if begins is None else _moment(begins.zxid, begins.time_ms),
            "seen_to": _moment(replay.zxid, replay.time_ms),
            "left_out": left_out,
            "notes": replay.notes,
        }
    )
    while more is not None:
        await replay.apply_until(await more())
        for change in newest.pop_all():
            on_object(describe_change(change, question.reader))


async def _tree(files: Files, question: HistoryQuery, now_ms: int, on_object: Callable[[Json], object]) -> None:
    zxid = await zxid_of_moment(question.at, files, now_ms)
    if question.committed is not None:
        zxid = min(zxid, question.committed)
    # The stat of the lowest level counts its children.
    depth = None if question.depth is None else question.depth + 1
    replay = Replay(files, Subtree(question.path, depth), reader=question.reader)
    await replay.begin_at(zxid)
    shown, hidden = Subtree(question.path, question.depth), 0
    for path in sorted(filter(shown.covers, replay.tree.nodes), key=lambda each: each.split("/")):
        if replay.may_read(path):
            acl = replay.acl_of(path)
            entry = describe_node(path, replay.tree.nodes[path], acl)
            on_object(entry if _may_see_hashes(question.reader, acl) else mask_acls(entry))
        else:
            hidden += 1
    on_object({"at": _moment(replay.zxid, replay.time_ms), "hidden": hidden, "notes": replay.notes})


def _moment(zxid: int, time_ms: int) -> Json:
    return {"zxid": hexadecimal(zxid), "time_ms": time_ms or None}


async def _range(files: Files, question: HistoryQuery, now_ms: int) -> tuple[int, int | None]:
    """The first and the last zxid that are meant; ``None`` is whatever comes last."""
    await trio.lowlevel.checkpoint()
    first, last = 0, question.committed
    if question.first:
        zxid, time_ms = parse_moment(question.first, now_ms)
        first = zxid if zxid is not None else await zxid_at(files, time_ms - 1) + 1
    if question.last:
        wanted = await zxid_of_moment(question.last, files, now_ms)
        last = wanted if last is None else min(last, wanted)
    return first, last


def describe_change(change: Change, reader: list[Identity] | None = None) -> Json:
    """Return a change as JSON. Password hashes are masked unless getACL would have shown them to ``reader``."""
    entry = _describe_change(change)
    visible = all(_may_see_hashes(reader, each.acl) for each in (change.before, change.after) if each)
    return entry if visible else mask_acls(entry)


def _may_see_hashes(reader: list[Identity] | None, acl: AclList | None) -> bool:
    return reader is None or acl is None or allowed(acl, Perm.ADMIN, reader)


def _describe_change(change: Change) -> Json:
    entry: Json = {
        "zxid": hexadecimal(change.zxid),
        "time_ms": change.time_ms or None,
        "session": hexadecimal(change.session) if change.session else None,
        "request": change.request or None,
        "path": change.path,
        "change": change.what,
    }
    before, after = change.before, change.after
    if after is not None:
        entry |= {"version": after.version, "aversion": after.aversion}
    if change.what == "acl":
        return entry | {"acl_before": _acl(before), "acl": _acl(after)}
    if change.what == "created" and after is not None:
        entry["acl"] = _acl(after)
    if not change.known:
        entry["before"] = "unknown"
    return entry | describe_difference(before.data if before else None, after.data if after else None)


def _acl(version: Version | None) -> list[str] | None:
    return None if version is None or version.acl is None else describe_acl(version.acl)


def describe_difference(before: bytes | None, after: bytes | None) -> Json:
    """``diff`` has the lines of two texts; of anything else there is ``bytes`` and ``sha256``, first of what was."""
    old, new = _lines(before), _lines(after)
    if old is not None and new is not None and max(len(old), len(new)) <= DIFF_LINES_MAX:
        diff = list(difflib.unified_diff(old, new, n=CONTEXT_LINES, lineterm=""))[2:]
        if sum(map(len, diff)) <= DIFF_CHARS_MAX:
            return {"diff": diff}
    return {"before_data": _digest(before), "data": _digest(after)}


def _digest(data: bytes | None) -> Json | None:
    return None if data is None else {"bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}


def _lines(data: bytes | None) -> list[str] | None:
    """A text as lines, JSON that stands on a single long one as it is read best; None for what is no text."""
    text = describe_data(data or b"").get("data")
    if text is None:
        return None
    if len(text) > LONG_LINE and "\n" not in text.strip() and text.lstrip()[:1] in ("{", "["):
        try:
            return json.dumps(json.loads(text), indent=2, ensure_ascii=False).splitlines()
        except (ValueError, RecursionError):
            pass
    return text.split("\n") if text else []
