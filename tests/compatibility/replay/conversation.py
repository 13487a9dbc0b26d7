"""Replay connections that were recorded on ZooKeeper's client port, and compare the responses.

A request is sent once everything recorded before it has arrived. Responses must match the recorded bytes, except for
what differs between runs: session ids, passwords, ports, times, tree digests, and the order of names that ZooKeeper
keeps in hash tables.
"""

import gzip
import json
import re
import socket
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import pytest

from trioquorum.errors import Code
from trioquorum.wire.client import REQUEST_HEADER
from trioquorum.wire.records import Children2Response, ChildrenResponse, Op

GAP_S: Final = 0.05
"""Recorded pauses of at least this length are replayed, because sessions expire during them."""

PATIENCE_S: Final = 20.0
TIME: Final = re.compile(rb"\x00\x00\x01[\xa0-\xff](?!\x00\x00\x01).{4}", re.DOTALL)
"""Matches a timestamp in milliseconds from 2026 to 2039, but not the zxid 0x1000001a0 that precedes one."""

TELL_PATHS: Final = (b"wchp", b"wchc")
"""The four-letter commands that list znodes with their watchers."""

EVENT_XID: Final = -1
PING_XID: Final = -2
PING_INTERVAL_S: Final = 1.0
"""Interval between pings on open connections while the replay waits for a server to start."""

LAST_ZXID_SEEN: Final = slice(8, 16)
"""The position of lastZxidSeen in a ConnectRequest frame."""

OTHERWISE: Final = {
    ("create", "c00", 19): "createContainer with the flags of a plain node is refused",
    ("multi", "c00", 4): "create2 in a multi returns its Stat, as since 3.8.2 (ZOOKEEPER-4026)",
    ("acl-auth", "c05", 2): "a SASL login where there are no users is refused, or some clients would try for ever",
    ("acl-auth", "c01", 10): "exists needs READ on a node that is there, as in later versions",
    **{
        ("watch-persistent", "c01", number): "3.8 does not know persistent watches by their kind, later versions do"
        for number in (24, 25, 26, 27, 34, 35, 36, 37, 40)
    },
    ("quorum-loss-readonly", "c12-to2", 1): "read-only mode needs no local sessions",
}
"""Responses that differ intentionally, by scenario, connection and number, with the reason."""

MORE: Final = {
    ("zkcli", "c00", 34): "a recursive watch ended the persistent one of its path in 3.8, in later versions both fire",
    ("zkcli", "c00", 38): "and again",
}
"""Responses before which trioquorum sends one extra frame."""

REFUSED: Final = {
    ("setdata-delete", "c01", 2): "a check outside a multi is unimplemented, as in later versions; 3.8 did not answer",
    ("setdata-delete", "c02", 2): "or told an error",
}
"""Responses that trioquorum replaces with an error, after which it closes the connection."""

LAST_WORDS: Final = {
    ("reconfig", "c22-to1"): "who removes the leader may hear that it is done before all connections are closed",
}
"""Connections whose last responses before the close are not compared."""

ENTANGLED: Final = {("pipeline", "c00"): 33, ("pipeline", "c01"): 2, ("session-reconnect", "c07"): 4}
"""From these responses on, two connections race with each other, so only the xid and error are compared.

In session-reconnect, a request follows the close of a silent connection, and races with the expiry of its session.
"""


class Conversation:
    """One recorded connection and its replay."""

    def __init__(
        self, scenario: str, name: str, port: int, sessions: dict[bytes, bytes], ports: Mapping[bytes, bytes]
    ) -> None:
        self.name = name
        self._scenario = scenario
        self.closed = False
        self.answers = 0
        self._sessions = sessions  # what was recorded → what it is now, of ids and passwords
        self._ports = ports
        self._ops: dict[int, int] = {}
        self._early: list[bytes] = []
        self._buffered: list[bytes] = []  # frames that arrived while ping() waited for its response
        self._introduced = False
        self._port = port
        self._hello = b""
        self._sock = socket.create_connection(("127.0.0.1", port), PATIENCE_S)

    def send(self, data: bytes) -> None:
        """Send recorded bytes, with the session ids and ports replaced by those of this run."""
        data = _renamed(data, self._ports)
        if not self._introduced:
            data = self._hello = _renamed(data, self._sessions)
        elif len(data) >= 12:
            xid, op = REQUEST_HEADER.unpack_from(data, 4)
            self._ops[xid] = op
        self._sock.sendall(data)

    def compare_frame(self, recorded: bytes) -> None:
        """Read a frame and assert that it matches the recorded one."""
        self.answers += 1
        if (self._scenario, self.name, self.answers) in MORE:
            self._frame()
        if (self._scenario, self.name, self.answers) in REFUSED:
            assert int.from_bytes(self._frame()[16:20], "big", signed=True) == Code.UNIMPLEMENTED
            self.expect_close()
            return
        if self._introduced:
            frame = self._next_frame(pings=_xid(recorded) == PING_XID)
        else:
            frame = self._welcome()
            self._introduced = True
            self._learn(recorded, frame)
        same = self._readable(frame) == self._readable(recorded)
        if (self._scenario, self.name, self.answers) in OTHERWISE:
            assert not same, "this is no difference any more"
        elif self._early or self.answers >= ENTANGLED.get((self._scenario, self.name), sys.maxsize):
            assert (frame[4:8], frame[16:20]) == (recorded[4:8], recorded[16:20])
        else:
            assert same, f"{self.name}, answer {self.answers}: {frame.hex()} was {recorded.hex()}"

    def ping(self) -> None:
        """Keep the session alive with a ping that is not in the recording; other frames are compared later."""
        if self.closed or not self._introduced:
            return
        request = REQUEST_HEADER.pack(PING_XID, Op.PING)
        self._sock.sendall(len(request).to_bytes(4, "big") + request)
        while _xid(frame := self._receive_frame()) != PING_XID:
            self._buffered.append(frame)

    def compare_word(self, recorded: bytes) -> None:
        """Read a four-letter command's response, and compare its paths or the kind of its first line with the
        recording.
        """
        found = b""
        while chunk := self._sock.recv(65536):
            found += chunk
        self.answers += 1
        about = _paths if self._hello[:4] in TELL_PATHS else _kind
        assert about(found) == about(recorded), f"{self.name}, answer {self.answers}"

    def go_on(self, event: dict[str, Any]) -> bool:
        """Replay one recorded event, and return whether it was a response."""
        if "ev" in event:
            self.expect_close() if event["dir"] == "s2c" else self.close()
        elif event["dir"] == "c2s":
            self.send(bytes.fromhex(event["hex"]))
        else:
            compare = self.compare_frame if event["kind"] == "frame" else self.compare_word
            compare(bytes.fromhex(event["hex"]))
            return True
        return False

    def expect_close(self) -> None:
        """Assert that the server closes the connection without sending more data."""
        assert not self._buffered, f"{self.name}: {self._buffered!r} was not recorded"
        with suppress(ConnectionResetError):
            more = self._sock.recv(65536)
            if (self._scenario, self.name) in LAST_WORDS:
                more = more and self._sock.recv(1)
            assert more == b"", f"{self.name}: {more!r} was not recorded"
        self.close()

    def close(self) -> None:
        self.closed = True
        self._sock.close()

    def _learn(self, recorded: bytes, frame: bytes) -> None:
        for at, size in ((12, 8), (24, 16)):
            if any(recorded[at : at + size]):
                self._sessions[recorded[at : at + size]] = frame[at : at + size]

    def _readable(self, frame: bytes) -> object:
        frame = TIME.sub(bytes(8), _renamed(_renamed(frame, self._sessions), self._ports))
        xid = _xid(frame)
        head, body = frame[:20], frame[20:]
        if xid == EVENT_XID:
            return frame[:8], frame[16:]  # 3.8 does not say which transaction an event tells of, later versions do.
        match self._ops.get(xid, 0) if body else 0:
            case Op.GET_CHILDREN:
                return head, sorted(ChildrenResponse.decode(body).children or [])
            case Op.GET_CHILDREN2:
                answer = Children2Response.decode(body)
                return head, sorted(answer.children or []), answer.stat
            case Op.MULTI_READ | Op.WHO_AM_I | Op.GET_EPHEMERALS:
                return head, sorted(body)
        return frame

    def _welcome(self) -> bytes:
        """Return the connect response, retrying while the server closes because it is behind the client's last zxid."""
        seen = int.from_bytes(self._hello[LAST_ZXID_SEEN], "big")
        deadline = time.monotonic() + PATIENCE_S
        while seen and not self._sock.recv(1, socket.MSG_PEEK) and time.monotonic() < deadline:
            self._sock.close()
            time.sleep(GAP_S)
            self._sock = socket.create_connection(("127.0.0.1", self._port), PATIENCE_S)
            self._sock.sendall(self._hello)
        return self._frame()

    def _next_frame(self, *, pings: bool) -> bytes:
        """Return the next frame. Watch events and ping replies may arrive in either order."""
        if self._early and not pings:
            return self._early.pop(0)
        while _xid(frame := self._frame()) == EVENT_XID and pings:
            self._early.append(frame)
        return frame

    def _frame(self) -> bytes:
        return self._buffered.pop(0) if self._buffered else self._receive_frame()

    def _receive_frame(self) -> bytes:
        head = self._read(4)
        return head + self._read(int.from_bytes(head, "big"))

    def _read(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            chunk = self._sock.recv(count - len(data))
            assert chunk, f"{self.name}, answer {self.answers}: closed after {data!r}"
            data += chunk
        return data


def _paths(answer: bytes) -> set[bytes]:
    """Return the set of znode paths in a four-letter command's response."""
    return {line.strip() for line in answer.splitlines() if line.strip().startswith(b"/")}


def _kind(answer: bytes) -> str:
    """Return the label of a response's first line, without its value and numbers."""
    name, *_ = re.split(r"[:=\t(]", answer.decode().partition("\n")[0])
    return re.sub(r"0x[\da-f]+|[\d/.]+", "", name).strip()


def _xid(frame: bytes) -> int:
    return int.from_bytes(frame[4:8], "big", signed=True)


def _renamed(data: bytes, names: Mapping[bytes, bytes]) -> bytes:
    for recorded, ours in names.items():
        data = data.replace(recorded, ours)
    return data


def load(scenario: Path) -> Iterator[dict[str, Any]]:
    """Yield a recording's settings, then its events."""
    with gzip.open(scenario, "rt") as lines:
        yield from map(json.loads, lines)


def _ping_during(
    act: Callable[[dict[str, Any]], object], event: dict[str, Any], conversations: Iterable[Conversation]
) -> None:
    """Run ``act(event)`` and ping meanwhile: on a loaded machine a server's start can outlast a session timeout."""
    with ThreadPoolExecutor(1) as executor:
        result = executor.submit(act, event)
        while not wait([result], PING_INTERVAL_S).done:
            for conversation in conversations:
                conversation.ping()
        result.result()


def hold(
    scenario: str,
    events: Iterable[dict[str, Any]],
    port: Callable[[str], int],
    act: Callable[[dict[str, Any]], object],
    ports: Mapping[bytes, bytes] | None = None,
) -> int:
    """Replay all connections of a scenario, and return the number of responses compared.

    ``port`` maps a connection's name to its port, ``act`` repeats the recorded actions on the servers, and ``ports``
    maps the recorded ports to the current ones, both as digits.
    """
    events = list(events)
    conversations: dict[str, Conversation] = {}
    sessions: dict[bytes, bytes] = {}
    refused = {event["conn"] for event in events if event.get("ev") == "rst" and event["dir"] == "s2c"}
    refused -= {event["conn"] for event in events if "hex" in event}
    before_s, compared = 0.0, 0
    with ExitStack() as stack:
        for event in events:
            name = event.get("conn", "")
            if event.get("dir") != "s2c":
                time.sleep(event["t"] - before_s if event["t"] - before_s > GAP_S else 0)
            before_s = event["t"]
            if event.get("do") == "serve":
                _ping_during(act, event, conversations.values())
            elif "do" in event:
                act(event)
            elif name in refused:
                with pytest.raises(ConnectionRefusedError):
                    socket.create_connection(("127.0.0.1", port(name)), PATIENCE_S)
            elif event.get("ev") == "syn":
                conversations[name] = Conversation(scenario, name, port(name), sessions, ports or {})
                stack.callback(conversations[name].close)
            elif not conversations[name].closed:
                compared += conversations[name].go_on(event)
    return compared
