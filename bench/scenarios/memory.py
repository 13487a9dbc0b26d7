"""Measure a server's memory in bytes per znode, watch and session, compared with ZooKeeper.

A standalone server is loaded through its client port. For ZooKeeper the measure is the live heap after a full garbage
collection; for other servers it is the growth of the process.
"""

import re
import socket
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.harness import machine, wire
from bench.harness.report import by_contestant
from bench.harness.results import Lines
from bench.servers.base import HOST, ZooKeepers
from bench.servers.java import JavaZooKeeper

PARENTS: Final = 200
CHILDREN: Final = 1000
VALUE: Final = bytes(range(100))
SESSIONS: Final = 5000
TIMEOUT_MS: Final = 40_000

UNDER_WAY: Final = 100
"""The limit on creates or handshakes in flight."""
AT_ONCE: Final = 1000
"""The number of watches set by one request."""

LABELS: Final = {
    "znode_bytes": "a znode with 100 B of data",
    "watch_bytes": "a watch on a znode",
    "session_bytes": "a session and its connection",
}
_TOTAL: Final = re.compile(r"^Total\s+\d+\s+(\d+)", re.MULTILINE)

Figures = dict[str, float]


def run(
    kind: type[ZooKeepers], folder: Path, lines: Lines, parents: int = PARENTS, sessions: int = SESSIONS
) -> Figures:
    """Measure znodes, sessions and watches in turn, on a new server that was warmed up with a few of each."""
    with kind(folder, 1, many_clients=True) as servers, ExitStack() as stack:
        servers.start()
        servers.wait_serving()
        port, pid = servers.peers[1].client, servers.pids()[1]
        connections = _connect(port, UNDER_WAY, stack)
        _create(connections[0], _paths("warm", 1))
        _watch(connections, _paths("warm", 1))

        paths = _paths("p", parents)
        empty = _used_bytes(kind, pid)
        _create(connections[0], paths)
        filled = _used_bytes(kind, pid)
        idle = _connect(port, sessions, stack)
        crowded = _used_bytes(kind, pid)
        _watch(idle[-UNDER_WAY:], paths)  # The newest: a session that is silent for too long ends.
        watched = _used_bytes(kind, pid)
    figures = {
        "znode_bytes": (filled - empty) / len(paths),
        "watch_bytes": (watched - crowded) / len(paths),
        "session_bytes": (crowded - filled) / len(idle),
    }
    for measure, value in figures.items():
        lines.add({"workload": "memory", "contestant": kind.name, "figures": {measure: value}})
    return figures


def _used_bytes(kind: type[ZooKeepers], pid: int) -> int:
    if not issubclass(kind, JavaZooKeeper):
        return machine.rss_kib(pid) << 10
    command = ["jcmd", str(pid), "GC.class_histogram"]  # which collects all garbage first
    found = _TOTAL.search(subprocess.run(command, check=True, capture_output=True, text=True).stdout)
    assert found is not None
    return int(found[1])


def _paths(prefix: str, parents: int) -> list[str]:
    return [f"/{prefix}{parent}{child}" for parent in range(parents) for child in ("", *_CHILDREN)]


_CHILDREN: Final = tuple(f"/n{child}" for child in range(CHILDREN))


def _create(sock: socket.socket, paths: Sequence[str]) -> None:
    for at in range(0, len(paths), UNDER_WAY):
        some = paths[at : at + UNDER_WAY]
        _ask(sock, [wire.request(xid, wire.CREATE, wire.create_body(path, VALUE)) for xid, path in enumerate(some, 1)])


def _watch(connections: Sequence[socket.socket], paths: Sequence[str]) -> None:
    """Set one watch on each path, spread over the connections."""
    for at in range(0, len(paths), AT_ONCE):
        body = wire.set_watches_body((1 << 63) - 1, *paths[at : at + AT_ONCE])
        sock = connections[at // AT_ONCE % len(connections)]
        _ask(sock, [wire.request(wire.SET_WATCHES_XID, wire.SET_WATCHES, body)])


def _ask(sock: socket.socket, requests: Sequence[bytes]) -> None:
    """Send all requests, then read their replies.

    Raises:
        ServerRefused: a reply is an error.
    """
    sock.sendall(b"".join(requests))
    for _ in requests:
        payload = wire.receive_frame(sock)
        if any(payload[12:16]):
            raise wire.ServerRefused(f"error {int.from_bytes(payload[12:16], 'big', signed=True)}")


def _connect(port: int, count: int, stack: ExitStack) -> list[socket.socket]:
    """Open at least ``count`` connections, each with a session; ``stack`` closes them."""
    connections: list[socket.socket] = []
    while len(connections) < count:
        new = [stack.enter_context(socket.create_connection((HOST, port), TIMEOUT_MS / 1000)) for _ in range(UNDER_WAY)]
        for sock in new:
            sock.sendall(wire.connect_frame(wire.Session(), TIMEOUT_MS))
        for sock in new:
            wire.connected(wire.receive_frame(sock))
        connections += new
    return connections


def summary(found: dict[str, Figures]) -> str:
    return by_contestant("bytes", LABELS, found)
