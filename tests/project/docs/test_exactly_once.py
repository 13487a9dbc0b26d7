"""The ``add_once.py`` of ``errors.md`` applies each update exactly once, on our servers and on Apache ZooKeeper."""

import runpy
import socket
import socketserver
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import count, product
from random import Random
from uuid import uuid4

import pytest

from tests.client.servers import place as place
from tests.kit.samples import sample
from tests.project.docs.pages import blocks, file_name
from trioquorum.client import ConnectionLoss, SessionExpiredError
from trioquorum.client.blocking import Client, Lock
from trioquorum.wire.records import Op

pytestmark = [pytest.mark.realtime, pytest.mark.timeout(180)]

CLOSE_SESSION = struct.pack(">iii", 8, 1_000_000, Op.CLOSE_SESSION)


def read_frame(connection):
    if not (size := connection.recv(4, socket.MSG_WAITALL)):
        raise ConnectionError("the connection was closed")
    return size + connection.recv(int.from_bytes(size), socket.MSG_WAITALL)


@contextmanager
def open_intercepted_client(place, intercept):
    """Yield a client whose requests pass through a proxy, one at a time.

    The proxy calls ``intercept(side, exchange)`` before each request, and again before its reply, with the side
    ``before`` or ``after``. A true result cuts the connection. ``exchange`` sends a frame in the client's session.
    Each connection goes to the next server.
    """
    addresses, connections = [host.split(":") for host in place.hosts.split(",")], count()

    def forward(client, *_):
        def exchange(frame):
            server.sendall(frame)
            return read_frame(server)

        with suppress(OSError), socket.create_connection(addresses[next(connections) % len(addresses)]) as server:
            while True:
                request = read_frame(client)
                xid, op = struct.unpack_from(">ii", request, 4)
                is_call = xid > 0 and op != Op.CLOSE_SESSION  # Handshakes and pings have no positive xid.
                if is_call and intercept("before", exchange):
                    return
                reply = exchange(request)
                if is_call and intercept("after", exchange):
                    return
                client.sendall(reply)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), forward) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        try:
            with Client(f"127.0.0.1:{proxy.server_address[1]}") as client:
                yield client
        finally:
            proxy.shutdown()


@pytest.fixture
def add_once(tmp_path):
    (program,) = (it for it in blocks("ops/docs/errors.md", "python") if file_name(it) == "add_once.py")
    (tmp_path / "add_once.py").write_text(program)
    return runpy.run_path(str(tmp_path / "add_once.py"))["add_once"]


@pytest.fixture
def operator(place, monkeypatch):
    monkeypatch.setattr("trioquorum.client.connecting.dialer.RECONNECT_DELAY_MS_MIN", 0)
    monkeypatch.setattr("trioquorum.client.connector.FIRST_CHECK_S", float("inf"))  # No background requests.
    with Client(place.hosts) as client:
        yield client


def read_total_and_markers(operator, path):
    operator.sync()
    return int(operator.get(path)[0]), set(operator.get_children(path))


RIVALS = {"alone": None, "other-writer": (100, "other", b"1"), "earlier-attempt": (1, "me", b"1")}
"""An update that commits at the moment of the fault. The writer's own earlier attempt can commit that late too."""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("fault", "rival"),
    sample(product(("none", "cut", "expiry", "crash"), RIVALS), long=[("cut", "other-writer")]),
)
def test_fault_before_and_after_each_request(fault, rival, place, operator, add_once):
    def update_with_fault_at(position):
        """Check one update, and return whether it had enough requests to meet the fault."""
        path, positions = f"/{uuid4().hex}", count()

        def intercept(_side, exchange):
            if next(positions) != position:
                return False
            if RIVALS[rival]:
                operator.retry(add_once, operator, path, *RIVALS[rival])
            if fault == "expiry":
                exchange(CLOSE_SESSION)
            return fault != "none"

        with open_intercepted_client(place, intercept) as client:
            session = client.session
            if fault == "crash":
                with suppress(ConnectionLoss):
                    add_once(client, path, 1, "me", b"1")
                operator.retry(add_once, operator, path, 1, "me", b"1")  # The restarted writer repeats its update.
            else:
                client.retry(add_once, client, path, 1, "me", b"1")
            if next(positions) <= position:
                return False
            assert fault != "expiry" or client.session != session
        expected = (101, {"me", "other"}) if rival == "other-writer" else (1, {"me"})
        assert read_total_and_markers(operator, path) == expected, f"fault at position {position}"
        return True

    tested = next(position for position in count() if not update_with_fault_at(position))
    assert tested >= 2 * 7, "ensure makes four requests, which two reads and the transaction follow"


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("is_applied", [False, True])
def test_update_that_checks_a_lock_is_repeated_under_the_next_lock(is_applied, operator, add_once, monkeypatch):
    """The lock ends before the first attempt arrives, or between that attempt and its retry."""
    path = f"/{uuid4().hex}"
    monkeypatch.setattr(operator, "transaction", lambda: Client.transaction(operator).check_lock(handle))
    with Lock(operator, f"{path}-lock") as handle:
        if is_applied:
            add_once(operator, path, 1, "me", b"1")
    with nullcontext() if is_applied else pytest.raises(SessionExpiredError, match="its znode is gone"):
        add_once(operator, path, 1, "me", b"1")
    with Lock(operator, f"{path}-lock") as handle:
        add_once(operator, path, 1, "me", b"1")
    assert read_total_and_markers(operator, path) == (1, {"me"})


@pytest.mark.parametrize("updates", sample([5, 50], long=[5]))
def test_competing_writers_with_random_cuts(updates, place, operator, add_once):
    path, writers, cuts = f"/{uuid4().hex}", {"a", "b", "c", "d"}, set()

    def cut_sometimes(random, side, _exchange):
        if is_cut := random.random() < 0.05:
            cuts.add(side)
        return is_cut

    def write(writer):
        with open_intercepted_client(place, partial(cut_sometimes, Random(writer))) as client:
            for number in range(updates):
                client.retry(add_once, client, path, 1, writer, b"%d" % number)

    with ThreadPoolExecutor(len(writers)) as pool:
        list(pool.map(write, writers))
    assert cuts == {"before", "after"}
    assert read_total_and_markers(operator, path) == (len(writers) * updates, writers)
