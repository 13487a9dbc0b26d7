"""The main program of an I/O worker: relays bytes between client sockets and the peer.

The worker exits when the peer does, which closes all its connections. It leaves signal handling to the peer.
"""

from __future__ import annotations

import contextlib
import gc
import select
import signal
import socket
from collections import deque
from typing import Final

from trioquorum.server.client_port.io_workers import records

_BROKEN: Final = select.EPOLLHUP | select.EPOLLERR


class IoWorker:
    """Relays bytes until the peer exits. Client sockets arrive on ``intake``, all records on ``peer``.

    A connection closed by the peer is dropped if its client reads none of the remaining bytes for ``stuck_ms``.
    """

    def __init__(self, peer: socket.socket, intake: socket.socket, stuck_ms: int) -> None:
        self._peer = peer
        self._intake = intake
        self._stuck_ms = stuck_ms
        intake.setblocking(False)
        self._splitter = records.RecordSplitter()
        self._epoll = select.epoll()
        self._by_fd: dict[int, ClientSocket] = {}
        self._by_number: dict[int, ClientSocket] = {}
        self._out: list[bytes] = []

    def run(self) -> None:
        """Run until the peer closes its end. The first record signals that the worker is ready."""
        peer, intake, epoll, by_fd = self._peer.fileno(), self._intake.fileno(), self._epoll, self._by_fd
        epoll.register(peer, select.EPOLLIN)
        epoll.register(intake, select.EPOLLIN)
        self._out.append(records.HEADER.pack(0, records.TAKEN, 0))
        while True:
            self._flush()
            for fd, mask in epoll.poll():
                held = by_fd.get(fd)
                if held is not None:
                    self._ready(held, mask)
                elif (fd == peer and not self._receive_records()) or (fd == intake and not self._receive_sockets()):
                    return

    def _flush(self) -> None:
        """Send this round's records to the peer. The peer never blocks on a worker, so this cannot deadlock."""
        if self._out:
            out, self._out = self._out, []
            with contextlib.suppress(OSError):  # If the peer is gone, ``_receive_records`` notices.
                self._peer.sendall(b"".join(out))

    def _queue_record(self, held: ClientSocket, kind: int, size: int) -> None:
        self._out.append(records.HEADER.pack(held.number, kind, size))

    # From the peer

    def _receive_sockets(self) -> bool:
        """Register the sockets passed by the peer. Return false if the peer has exited."""
        while True:
            try:
                data, files, _, _ = socket.recv_fds(self._intake, records.NUMBER_BYTES, 1)
            except BlockingIOError:
                return True
            except OSError:
                return False
            if not data:
                return False
            number = int.from_bytes(data, "big")
            if not files:  # too many open files
                self._out.append(records.HEADER.pack(number, records.LOST, 0))
                continue
            sock = socket.socket(fileno=files[0])
            sock.setblocking(False)
            held = ClientSocket(number, sock)
            self._by_fd[held.fd] = self._by_number[number] = held
            self._epoll.register(held.fd, select.EPOLLIN)

    def _receive_records(self) -> bool:
        """Process the records from the peer. Return false if the peer has exited."""
        try:
            data = self._peer.recv(records.RECEIVE_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return True
        except OSError:
            return False
        if not data:
            return False
        for number, kind, size, payload in self._splitter.feed(data):
            held = self._by_number.get(number)
            if held is None:
                # Either the socket is still queued on the intake channel, or the client has disconnected.
                self._receive_sockets()
                held = self._by_number.get(number)
                if held is None:
                    continue
            if kind == records.DATA:
                held.unsent.append(payload)
                if len(held.unsent) == 1:
                    self._send(held)
            elif kind == records.TAKEN:
                held.window += size
                self._set_interest(held)
            elif kind == records.CLOSE:
                if held.unsent:
                    held.closing = True
                    held.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, self._stuck_ms)
                    self._set_interest(held)
                else:
                    self._close(held)
        return True

    # To and from clients

    def _send(self, held: ClientSocket) -> None:
        """Send as much buffered output as the kernel accepts."""
        unsent, waited = held.unsent, bool(held.interest & select.EPOLLOUT)
        while unsent:
            data = unsent[0]
            try:
                sent = held.sock.send(data)
            except BlockingIOError:
                break
            except OSError:
                self._report_lost(held)
                return
            held.taken += sent
            if sent < len(data):
                unsent[0] = data[sent:]
                break
            unsent.popleft()
        if held.taken >= records.ACK_BYTES or (waited and held.taken):
            self._queue_record(held, records.TAKEN, held.taken)
            held.taken = 0
        if held.closing and not unsent:
            self._close(held)
        elif waited or unsent:
            self._set_interest(held)

    def _ready(self, held: ClientSocket, mask: int) -> None:
        if mask & select.EPOLLOUT:
            self._send(held)
        if mask & _BROKEN:
            # Drain data received before the error. The event may also be for an earlier socket with this fd.
            while held.fd >= 0 and self._receive(held):
                pass
            if held.ended:
                self._report_lost(held)
        elif mask & select.EPOLLIN and held.fd >= 0:
            self._receive(held)

    def _receive(self, held: ClientSocket) -> bool:
        """Forward data from the client to the peer. Return false if there is nothing more to read."""
        try:
            data = held.sock.recv(records.DATA_BYTES)
        except BlockingIOError:
            return False
        except OSError:
            self._report_lost(held)
            return False
        if not data:
            self._queue_record(held, records.ENDED, 0)
            held.ended = True
            self._set_interest(held)
            return False
        self._queue_record(held, records.DATA, len(data))
        self._out.append(data)
        held.window -= len(data)
        if held.window <= 0:
            self._set_interest(held)
        return True

    def _set_interest(self, held: ClientSocket) -> None:
        interest: int = 0 if held.window <= 0 or held.ended or held.closing else select.EPOLLIN
        if held.unsent:
            interest |= select.EPOLLOUT
        if interest != held.interest:
            held.interest = interest
            self._epoll.modify(held.fd, interest)

    def _report_lost(self, held: ClientSocket) -> None:
        """Report a broken connection to the peer and close it. Idempotent."""
        if held.fd >= 0:
            self._queue_record(held, records.LOST, 0)
            self._close(held)

    def _close(self, held: ClientSocket) -> None:
        fd, held.fd = held.fd, -1
        self._epoll.unregister(fd)
        del self._by_fd[fd], self._by_number[held.number]
        held.unsent.clear()
        # Closing with unread input sends a reset, which discards the final replies.
        with contextlib.suppress(OSError):
            held.sock.recv(records.DATA_BYTES)
        held.sock.close()


class ClientSocket:
    """A client socket owned by the worker, with its flow-control state."""

    __slots__ = ("closing", "ended", "fd", "interest", "number", "sock", "taken", "unsent", "window")

    def __init__(self, number: int, sock: socket.socket) -> None:
        self.number = number
        self.sock = sock
        self.fd = sock.fileno()  # −1 once it is closed
        self.ended = False
        self.interest: int = select.EPOLLIN
        self.window = records.WINDOW_BYTES  # remaining flow-control window for data from the client
        self.unsent: deque[bytes] = deque()
        self.taken = 0  # bytes sent to the client and not yet acknowledged to the peer
        self.closing = False


def main(peer: int, intake: int, stuck_ms: int) -> None:
    """Run an I/O worker on two socket descriptors inherited from the peer."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    gc.disable()  # the worker creates no reference cycles
    IoWorker(socket.socket(fileno=peer), socket.socket(fileno=intake), stuck_ms).run()
