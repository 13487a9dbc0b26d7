"""Measures what the web page, ``top`` and the audit log add to a server's CPU time for a pipelined write.

::

    python -m bench monitoring               # prints a table

Two standalone servers run in their own processes, and one of them has the audit log. The variants take turns, and the
lowest CPU time of each counts. ``top`` comes last, because its sampling continues after the last query.
"""

import argparse
import math
import tempfile
import time
import urllib.request
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

import msgspec
import trio
from trio_websocket import WebSocketConnection, open_websocket_url

from bench.harness import machine, wire
from bench.harness.report import table
from bench.scenarios.production.workloads import set_data
from tests.kit.launcher import Zookeeper, free_ports
from trioquorum.server.admin import feed, top

DEPTHS: Final = (8, 256)
"""The numbers of writes that the client sends together."""

_PLAIN: Final = "plain"
_PATH: Final = "/written"
_REPLY_BYTES: Final = wire.REPLY.size + wire.STAT_BYTES


def _write(server: Zookeeper, depth: int, seconds: float) -> float:
    """Write for ``seconds``, and return the server's CPU seconds per write."""
    assert server.process is not None
    batch = b"".join(wire.request(xid, *set_data(_PATH)) for xid in range(1, depth + 1))
    with wire.open_session(server.port)[0] as sock, sock.makefile("rb") as replies:
        writes, cpu_s, deadline = 0, machine.cpu_s(server.process.pid), time.monotonic() + seconds
        while time.monotonic() < deadline:
            sock.sendall(batch)
            if len(replies.read(depth * _REPLY_BYTES)) < depth * _REPLY_BYTES:
                raise wire.ServerRefused("connection closed")
            writes += depth
        return (machine.cpu_s(server.process.pid) - cpu_s) / writes


@asynccontextmanager
async def _open_page(admin_port: int) -> AsyncIterator[None]:
    """Receive the feed with its transactions, as the page's first view does."""

    async def receive(connection: WebSocketConnection) -> None:
        while True:
            await connection.get_message()

    url = f"ws://127.0.0.1:{admin_port}/feed"
    async with open_websocket_url(url, subprotocols=[feed.FEED_PROTOCOL]) as connection, trio.open_nursery() as nursery:
        await connection.send_message(msgspec.msgpack.encode(feed.AskTrace(on=True)))
        nursery.start_soon(receive, connection)
        yield
        nursery.cancel_scope.cancel()


def _query_top(admin_port: int) -> None:
    with urllib.request.urlopen(f"http://127.0.0.1:{admin_port}/commands/top", timeout=10) as response:
        response.read()


async def _measure(
    server: Zookeeper, audited: Zookeeper, admin_port: int, rounds: int, seconds: float
) -> dict[tuple[str, int], float]:
    """Return the CPU seconds per write, by variant and depth."""
    lowest: dict[tuple[str, int], float] = defaultdict(lambda: math.inf)

    async def write(variant: str, target: Zookeeper, depth: int) -> None:
        cpu_s = await trio.to_thread.run_sync(_write, target, depth, seconds)
        lowest[variant, depth] = min(lowest[variant, depth], cpu_s)

    for depth in DEPTHS * rounds:
        await write(_PLAIN, server, depth)
        await write("audit log", audited, depth)
        async with _open_page(admin_port):
            await write("open page", server, depth)
    for depth in DEPTHS:
        await trio.to_thread.run_sync(_query_top, admin_port)
        await trio.to_thread.run_sync(_write, server, depth, top.WINDOW_S)  # The sampling rate adapts to the load.
        for _ in range(rounds):
            await trio.to_thread.run_sync(_query_top, admin_port)
            await write("top", server, depth)
    return lowest


def _start(stack: ExitStack, folder: Path, lines: list[str]) -> tuple[Zookeeper, int]:
    """Start a server that has the written znode, and return it with its admin port."""
    port, admin_port = free_ports(2)
    folder.mkdir()
    admin = ["admin.enableServer=true", "admin.serverAddress=127.0.0.1", f"admin.serverPort={admin_port}"]
    server = Zookeeper("ours", folder, port, [*admin, "4lw.commands.whitelist=*", *lines])
    server.start()
    stack.callback(server.stop)
    server.wait_serving()
    with wire.open_session(port)[0] as sock:
        wire.call(sock, 1, wire.CREATE, wire.create_body(_PATH, b""))
    return server, admin_port


def main(arguments: Sequence[str]) -> None:
    options = argparse.ArgumentParser(
        "python -m bench monitoring", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--seconds", type=float, default=2, help="the duration of one measurement")
    chosen = options.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        server, admin_port = _start(stack, Path(folder, "plain"), [])
        audited, _ = _start(stack, Path(folder, "audited"), ["audit.enable=true"])
        cpu_s = trio.run(_measure, server, audited, admin_port, chosen.rounds, chosen.seconds)
    rows = [
        [variant, str(depth), f"{each * 1e6:.1f}", f"{each / cpu_s[_PLAIN, depth]:.2f}"]
        for (variant, depth), each in sorted(cpu_s.items())
    ]
    print(table(["variant", "writes sent together", "CPU µs per write", f"÷ {_PLAIN}"], rows))
