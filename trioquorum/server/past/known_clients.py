"""Maps sessions to client addresses and identities, which the transaction log does not contain.

A peer with an admin port records its own clients in a file next to its data: one JSON object per line, oldest first, as
``admin/event_file.py`` writes them.

A session's address and identities change with each reconnection and login. So each record has a zxid, and describes
only the session's later writes. The writes that were in flight at the change precede it (``pipeline/logins.py``).
"""

import os
from collections.abc import Container, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from trioquorum.tree.json_format import Json, mask_hash
from trioquorum.wire.zxid import hexadecimal

CLIENTS_FILE: Final = "clients.jsonl"
BYTES_MAX: Final = 8 << 20


class KnownClients:
    """The clients recorded in ``file``, which may be missing. With ``sessions``, only those are loaded."""

    def __init__(self, file: Path, sessions: Container[str] | None = None) -> None:
        self._file = file
        self._sessions = sessions
        self._inode = self._offset = 0
        self._by_session: dict[str, list[Json]] = {}
        self.refresh()

    def refresh(self) -> None:
        """Read the lines that were appended since the last call."""
        with suppress(OSError), self._file.open("rb") as opened:
            if (inode := os.fstat(opened.fileno()).st_ino) != self._inode:  # The file was compacted.
                self._inode, self._offset = inode, 0
            opened.seek(self._offset)
            for line in opened:
                if not line.endswith(b"\n"):
                    break  # The line is still being written.
                self._offset += len(line)
                self._add(line)

    def _add(self, line: bytes) -> None:
        try:
            client = _decoder.decode(line).fact
        except msgspec.DecodeError, UnicodeDecodeError:
            return  # A crash truncated the line.
        session = hexadecimal(client.session)
        if self._sessions is None or session in self._sessions:
            # Earlier versions wrote password hashes into the file.
            identities = [mask_hash(each) for each in client.identities]
            record = {"after": hexadecimal(client.after_zxid), "client": client.address, "identities": identities}
            self._by_session.setdefault(session, []).append(record)

    def describe(self, entry: Json) -> None:
        """Add the address and identities with which the change or burst ``entry`` was written, if they are known."""
        entry |= find_writer(entry, self.list_records(entry.get("session")))

    def list_records(self, session: str | None) -> list[Json]:
        """Return the ``client`` address and the ``identities`` of a session, each valid ``after`` a zxid."""
        return self._by_session.get(session or "", [])

    def known(self, session: str | None) -> Json:
        """Return the latest address (``client``) of a session and, if it authenticated, its ``identities``."""
        records = self.list_records(session)
        return _describe_record(records[-1]) if records else {}


def find_writer(entry: Json, records: Iterable[Json]) -> Json:
    """Return the address and identities that the session's ``records`` give for the change or burst ``entry``."""
    zxid = int(entry.get("first", entry).get("zxid", "0"), 16)
    earlier = sorted((each for each in records if int(each["after"], 16) < zxid), key=lambda it: int(it["after"], 16))
    return _describe_record(earlier[-1]) if earlier else {}


def _describe_record(record: Json) -> Json:
    return {"client": record["client"]} | ({"identities": record["identities"]} if record["identities"] else {})


class _Client(msgspec.Struct):
    session: int
    address: str = ""
    identities: list[str] = []
    after_zxid: int = 0


class _Line(msgspec.Struct):
    fact: _Client


_decoder: Final = msgspec.json.Decoder(_Line)
