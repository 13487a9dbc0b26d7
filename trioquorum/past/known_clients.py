"""Maps sessions to client addresses and identities, which the transaction log does not contain.

A peer with an admin port records its own clients in a file next to its data: one JSON object per line, oldest first, as
``admin/event_file.py`` writes them.
"""

import os
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from trioquorum.offline.json_format import Json, mask_hash
from trioquorum.wire.zxid import hexadecimal

CLIENTS_FILE: Final = "clients.jsonl"
BYTES_MAX: Final = 8 << 20


class KnownClients:
    """The clients recorded in ``file``, which may be missing. With ``sessions``, only those are loaded."""

    def __init__(self, file: Path, sessions: Container[str] | None = None) -> None:
        self._file = file
        self._sessions = sessions
        self._inode = self._offset = 0
        self._by_session: dict[str, _Client] = {}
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
        except (msgspec.DecodeError, UnicodeDecodeError):
            return  # A crash truncated the line.
        session = hexadecimal(client.session)
        if self._sessions is None or session in self._sessions:
            known = self._by_session.setdefault(session, client)
            known.address = client.address or known.address
            # Earlier versions wrote password hashes into the file.
            known.identities = [mask_hash(each) for each in client.identities] or known.identities

    def describe(self, entry: Json) -> None:
        """Add the address and identities of the session in ``entry``, if they are known."""
        entry |= self.known(entry.get("session"))

    def known(self, session: str | None) -> Json:
        """Return the address (``client``) of a session and, if it authenticated, its ``identities``."""
        client = self._by_session.get(session) if session else None
        if client is None:
            return {}
        return {"client": client.address} | ({"identities": client.identities} if client.identities else {})


class _Client(msgspec.Struct):
    session: int
    address: str = ""
    identities: list[str] = []


class _Line(msgspec.Struct):
    fact: _Client


_decoder: Final = msgspec.json.Decoder(_Line)
