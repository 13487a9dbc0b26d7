"""Measure a server's memory in bytes per znode, watch and session, compared with ZooKeeper.

A standalone server is loaded through its client port. For ZooKeeper the measure is the live heap after a full garbage
collection; for other servers it is the growth of the process.
"""

import re
import socket
import statistics
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from bench.harness import machine, wire
from bench.harness.report import by_contestant
from bench.harness.results import Lines
from bench.harness.warm_up import JitMeter, WarmUp
from bench.servers.base import HOST, ZooKeepers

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
    kind: type[ZooKeepers],
    folder: Path,
    lines: Lines,
    parents: int = PARENTS,
    sessions: int = SESSIONS,
    *,
    rounds: int = 1,
    warm_up_s: float = 0.0,
) -> Figures:
    """Measure several rounds, and return the medians.

    A process does not return freed memory, so each round needs a new one. A JVM must stay alive to become warm, so it
    is emptied after each round instead. Its hash tables keep their size, which makes its figures slightly low.
    """
    if kind.is_jvm:
        with _serve(kind, folder) as servers:
            round_ = WarmUp(f"{kind.name}, memory", warm_up_s).prepare(partial(_measure, servers, parents, sessions))
            measured = [round_()[0] for _ in range(rounds)]
    else:
        measured = []
        for number in range(rounds):
            with _serve(kind, folder / str(number)) as servers:
                measured.append(_measure(servers, parents, sessions)[0])
    for figures in measured:
        for name, value in figures.items():
            lines.add({"workload": "memory", "contestant": kind.name, "figures": {name: value}})
    return {name: statistics.median(figures[name] for figures in measured) for name in LABELS}


@contextmanager
def _serve(kind: type[ZooKeepers], folder: Path) -> Iterator[ZooKeepers]:
    with kind(folder, 1, many_clients=True) as servers:
        servers.start()
        servers.wait_serving()
        yield servers


def _measure(servers: ZooKeepers, parents: int, sessions: int) -> tuple[Figures, None]:
    """Measure znodes, sessions and watches in turn, after a few of each have caused the one-time allocations."""
    port, paths, first_paths = servers.peers[1].client, _paths("p", parents), _paths("first", 1)
    with ExitStack() as stack:
        meter = JitMeter(servers.jvm_pids())
        connections = _connect(port, UNDER_WAY, stack)
        _create(connections[0], first_paths)
        _watch(connections, first_paths)

        empty = _used_bytes(servers)
        _create(connections[0], paths)
        filled = _used_bytes(servers)
        idle = _connect(port, sessions, stack)
        crowded = _used_bytes(servers)
        _watch(idle[-UNDER_WAY:], paths)  # The newest: a session that is silent for too long ends.
        watched = _used_bytes(servers)
        figures = {
            "znode_bytes": (filled - empty) / len(paths),
            "watch_bytes": (watched - crowded) / len(paths),
            "session_bytes": (crowded - filled) / len(idle),
            **meter.read(),
        }
        if servers.is_jvm:
            _close_sessions([*connections, *idle])
            _delete(
                stack.enter_context(wire.open_session(port, timeout_s=TIMEOUT_MS / 1000)[0]),
                [*first_paths, *paths][::-1],
            )
    return figures, None


def _used_bytes(servers: ZooKeepers) -> int:
    pid = servers.pids()[1]
    if not servers.is_jvm:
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


def _delete(sock: socket.socket, paths: Sequence[str]) -> None:
    for at in range(0, len(paths), UNDER_WAY):
        some = paths[at : at + UNDER_WAY]
        _ask(sock, [wire.request(xid, wire.DELETE, wire.delete_body(path)) for xid, path in enumerate(some, 1)])


def _close_sessions(connections: Sequence[socket.socket]) -> None:
    """Close the sessions, which would otherwise expire during the next round and lower its figures."""
    for sock in connections:
        with suppress(ConnectionError):  # The session has already expired.
            sock.sendall(wire.request(1, wire.CLOSE_SESSION))
    for sock in connections:
        with suppress(ConnectionError):
            sock.recv(1)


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
