"""A real server stays below its memory limit under each kind of growth, and recovers without a restart.

The measure is the resident size of the server plus the private memory of its children, which a cgroup cannot reclaim.
"""

import itertools
import struct
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.kit.launcher import WITHIN_S, free_ports, mode, wait_until
from tests.kit.raw_clients import (
    PING,
    Raw,
    connect_frame,
    create,
    exists,
    get_data,
    request,
    rss_bytes,
    set_data,
    text,
)
from trioquorum.errors import Code
from trioquorum.system.platforms.memory import private_bytes
from trioquorum.wire.client import MULTI_END
from trioquorum.wire.records import MultiHeader, Op

MIB = 1 << 20
LIMIT = 160 * MIB
ANY_VERSION = b"\xff" * 4

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="not applicable: only Linux is measured"),
]


class LimitedServer:
    """A server process. ``peak`` is the most memory that it and its children have used."""

    def __init__(self, directory, stack):
        self.port, self.admin = free_ports(2)
        self.stack, self.log, self.peak, self.created = stack, directory / "log", 0, []
        lines = [f"dataDir={directory}/data", f"clientPort={self.port}", "clientPortAddress=127.0.0.1", "forceSync=no"]
        lines += [f"admin.serverPort={self.admin}", "admin.serverAddress=127.0.0.1", "maxClientCnxns=0"]
        lines += [f"trioquorum.memory_bytes_max={LIMIT}", "maxSessionTimeout=600000"]
        (directory / "zoo.cfg").write_text("\n".join(lines))
        command = [sys.executable, "-m", "trioquorum", "serve", "--config", directory / "zoo.cfg"]
        self.process = stack.enter_context(subprocess.Popen(command, stderr=stack.enter_context(self.log.open("w"))))
        stack.callback(self.process.kill)
        wait_until("the server serves", lambda: mode(self.port))
        threading.Thread(target=self._sample, daemon=True).start()
        self.client = self.connect()

    def _sample(self):
        proc = Path(f"/proc/{self.process.pid}")
        while self.process.returncode is None:
            with suppress(OSError, KeyError):  # A thread or process has just ended.
                status = dict(line.split(":", 1) for line in (proc / "status").read_text().splitlines())
                own, own_peak = (int(status[name].split()[0]) << 10 for name in ("VmRSS", "VmHWM"))
                children = [int(it) for file in proc.glob("task/*/children") for it in file.read_text().split()]
                # Until it executes its program, a child shares the server's memory.
                workers = [it for it in children if b"history_worker" in Path(f"/proc/{it}/cmdline").read_bytes()]
                self.peak = max(self.peak, own_peak, own + sum(private_bytes(it) or 0 for it in workers))
            time.sleep(0.02)

    def connect(self, **options):
        client = self.stack.enter_context(Raw(self.port, **options))
        return client.handshake(connect_frame(600_000))

    def grants_sessions(self, count=1):
        with ExitStack() as stack:
            clients = [stack.enter_context(Raw(self.port)).send(connect_frame(600_000)) for _ in range(count)]
            granted = [client.frame() is not None for client in clients]
            for client in clients:
                client.reset()
        return all(granted)

    def call(self, frame):
        return self.client.send(frame).reply()[1]

    def fill(self, size=200_000, count=None):
        """Create ``count`` values, or as many as the server accepts."""
        for path in itertools.islice((f"/v{number}" for number in range(len(self.created), LIMIT // size)), count):
            if self.call(create(1, path, bytes(size))) == Code.SYSTEMERROR:
                return
            self.created.append(path)
        assert count, "the server accepted more than its limit"

    def grow_with_watches(self, size):
        """Set watches, which a full server still accepts, until its resident size is ``size``. Return their client."""
        watcher, paths = self.connect(), (f"/{number:020000}" for number in itertools.count())
        while rss_bytes(self.process.pid) < size:
            assert watcher.send(exists(1, next(paths), watch=True)).reply() == (1, Code.NONODE)
        return watcher


def delete(path):
    return request(1, Op.DELETE, text(path) + ANY_VERSION)


def multi(op, frames):
    return request(1, Op.MULTI, b"".join(MultiHeader(op, False, -1).encode() + it[12:] for it in frames) + MULTI_END)


def values(server):
    server.fill()
    with suppress(OSError):
        server.client.send(b"".join(set_data(1, path, bytes(200_000)) for path in server.created * 2))
    assert {server.client.reply() for _ in server.created * 2} == {(1, 0)}


def children(server):
    for first in range(0, LIMIT // 100, 1000):
        paths = [f"/child-{number:0100}" for number in range(first, first + 1000)]
        answer = server.client.send(multi(Op.CREATE, [create(1, it) for it in paths])).frame()
        if struct.unpack_from(">i", answer, 16)[0] == Op.ERROR:
            assert server.call(request(1, Op.GET_CHILDREN, text("/") + b"\0")) == 0
            return
        server.created += paths
    pytest.fail("the server accepted more than its limit")


def acls(server):
    server.fill(size=1, count=1000)
    for path in server.created:
        entries = [struct.pack(">i", 31) + text("digest") + text(f"{path}-{it}:{'x' * 2000}") for it in range(100)]
        entries.append(struct.pack(">i", 31) + text("world") + text("anyone"))
        body = text(path) + struct.pack(">i", len(entries)) + b"".join(entries) + ANY_VERSION
        if server.call(request(1, Op.SET_ACL, body)) == Code.SYSTEMERROR:
            return
    pytest.fail("the server accepted more than its limit")


def sessions(server):
    """Sessions are refused from 140 MiB on. Each takes only 400 bytes, so watches provide the growth up to 136 MiB."""
    server.fill()
    server.grow_with_watches(136 * MIB)
    assert not all(server.grants_sessions(100) for _ in range(LIMIT // 50_000))
    assert "memory is nearly exhausted, and there are many sessions" in server.log.read_text()


def watches(server):
    server.fill()
    for _ in range(3):
        client = server.connect()
        with suppress(OSError):
            for first in range(0, LIMIT // 2000, 100):
                client.send(b"".join(exists(1, f"/{it:02000}", watch=True) for it in range(first, first + 100)))
                if None in [client.reply() for _ in range(100)]:
                    break
    assert "memory is nearly exhausted, and this client" in server.log.read_text()


def slow_readers(server):
    """Each reply is a copy. The clients read none of them."""
    assert server.call(create(1, "/read", bytes(4000))) == 0
    server.fill()
    part = MultiHeader(Op.GET_DATA, False, -1).encode() + text("/read") + b"\0"
    readers = [server.connect(receive_buffer=4096) for _ in range(60)]
    for number, client in enumerate(readers):
        with suppress(OSError):
            client.send(
                request(1, Op.MULTI_READ, part * 1000 + MULTI_END) * 3 if number % 2 else get_data(1, "/read") * 1500
            )
    for _ in range(200):
        server.call(PING)
    wait_until("a client is dropped", lambda: "memory is nearly exhausted, and this client" in server.log.read_text())
    for client in readers:
        client.reset()


def large_requests(server):
    """Many clients send a large write at the same time, and complete it only when all have begun."""
    assert server.call(create(1, "/large", bytes(1_000_000))) == 0
    server.fill()
    frame, writers = set_data(1, "/large", bytes(1_000_000)), [server.connect() for _ in range(60)]
    for at in range(0, len(frame), 50_000):
        for client in writers:
            with suppress(OSError):
                client.send(frame[at : at + 50_000])
    assert {client.reply() for client in writers} == {(1, 0), None}


def history_queries(server):
    def query(path, answers):
        try:
            url = f"http://127.0.0.1:{server.admin}/commands/tree?path={path}"
            answers.append(build_opener(ProxyHandler({})).open(url, timeout=WITHIN_S).read())
        except HTTPError as error:
            with error:
                answers.append(error.read())

    server.fill(count=20)
    query("/v0", small := [])
    assert b'"/v0"' in small[0]
    server.fill(count=180)
    for concurrent in (1, 4):
        answers = []
        threads = [threading.Thread(target=query, args=("/", answers)) for _ in range(concurrent)]
        for action in (threading.Thread.start, threading.Thread.join):
            for thread in threads:
                action(thread)
        assert [b"free memory" in it or b'"/v199"' in it for it in answers] == [True] * concurrent
    # Queries are refused from 118 MiB on. Values stop at 120 MiB, and the server then releases about 3 MiB.
    server.fill()
    watcher = server.grow_with_watches(130 * MIB)
    command = [sys.executable, "-m", "trioquorum", "history", "/v0", "--admin", f"http://127.0.0.1:{server.admin}"]
    error = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    assert "not have enough free memory" in error
    assert "none responds" not in error
    watcher.reset()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "grow",
    [
        acls,
        slow_readers,
        large_requests,
        *(pytest.param(it, marks=pytest.mark.nightly) for it in (values, children, watches)),
        pytest.param(sessions, marks=[pytest.mark.nightly, pytest.mark.timeout(900)]),
        history_queries,
    ],
)
def test_server_stays_below_its_limit_and_recovers(grow, tmp_path):
    with ExitStack() as stack:
        server = LimitedServer(tmp_path, stack)
        grow(server)
        for at in range(0, len(server.created), 1000):
            assert server.call(multi(Op.DELETE, map(delete, server.created[at : at + 1000]))) == 0
        deleted, server.created = len(server.created), []
        wait_until("creates are accepted", lambda: server.call(create(1, "/again")) == 0)
        wait_until("sessions are granted", server.grants_sessions)
        # The runbook promises only part of the memory of small znodes for large values; small znodes can reuse it all.
        large = 25 if grow is children else 100
        server.fill(count=large)
        assert len(server.created) == large
        if grow is children:
            children(server)
            assert len(server.created) > 0.8 * deleted
        print(f"peak: {server.peak // MIB} MiB")
        assert server.peak < LIMIT
