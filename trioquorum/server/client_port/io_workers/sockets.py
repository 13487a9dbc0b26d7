"""The peer's side of an I/O worker: proxies for the worker's sockets and their poll events."""

from __future__ import annotations

import socket
from typing import Final

from trioquorum.server.client_port.io_workers import records
from trioquorum.system.platforms.sockets import POLLERR, POLLHUP, POLLIN, POLLOUT
from trioquorum.system.polling.dispatch import PolledSockets, Ready

_BROKEN: Final = POLLIN | POLLHUP | POLLERR


class WorkerLink:
    """The peer's connection to one I/O worker."""

    def __init__(self, link: socket.socket, intake: socket.socket) -> None:
        self.link = link
        self.sockets: dict[int, WorkerSocket] = {}
        self.gone = False
        self._polled: PolledSockets | None = None
        self._interest: int = POLLIN
        self._intake = intake
        self._splitter = records.RecordSplitter()
        self._out: list[bytes | memoryview] = []
        self._rest = memoryview(b"")
        self._due: dict[int, WorkerSocket] = {}

    def poll(self, polled: PolledSockets) -> None:
        """Register the link with a poller."""
        self._polled = polled
        polled.add(self.link.fileno(), self._interest, self.handle_events)

    def stop_polling(self) -> None:
        """Unregister the link from its poller."""
        polled, self._polled = self._polled, None
        if polled is not None:
            polled.remove(self.link.fileno())

    def send_socket(self, number: int, sock: socket.socket) -> WorkerSocket | None:
        """Pass a socket to the worker and close the local copy. Return ``None`` if the worker cannot take it now."""
        if self.gone:
            return None
        try:
            socket.send_fds(self._intake, [number.to_bytes(records.NUMBER_BYTES, "big")], [sock.fileno()])
        except OSError:
            return None
        sock.close()
        self.sockets[number] = proxy = WorkerSocket(self, number)
        return proxy

    def queue_record(self, number: int, kind: int, size: int) -> None:
        """Queue a record without payload for the worker."""
        self._out.append(records.HEADER.pack(number, kind, size))

    def send(self, number: int, data: bytes | memoryview) -> None:
        """Queue data for a client as ``DATA`` records."""
        for at in range(0, len(data), records.DATA_BYTES):
            piece = data[at : at + records.DATA_BYTES]
            self._out.append(records.HEADER.pack(number, records.DATA, len(piece)))
            self._out.append(piece)

    def close(self, number: int) -> None:
        """Ask the worker to close a client's socket."""
        if self.sockets.pop(number, None) is not None:
            self._due.pop(number, None)
            self.queue_record(number, records.CLOSE, 0)

    def flush(self) -> None:
        """Send the remainder of the previous flush, then the queued records."""
        if not self.gone:
            if self._rest:
                self._rest = self._rest[self._send(self._rest) :]
            if self._out and not self._rest:
                data = memoryview(b"".join(self._out))
                self._out.clear()
                self._rest = data[self._send(data) :]
        self.set_interest()

    def _send(self, data: memoryview) -> int:
        try:
            return self.link.send(data)
        except OSError:
            return 0  # If the worker has exited, ``_receive`` notices.

    def set_interest(self) -> None:
        """Update the poll mask. Pending socket events request POLLOUT, which triggers the next round immediately."""
        wanted: int = POLLIN | POLLOUT if self._rest or self._due else POLLIN
        if wanted != self._interest:
            self._interest = wanted
            if self._polled is not None:
                self._polled.modify(self.link.fileno(), wanted)

    def handle_events(self, mask: int) -> None:
        """Read the worker's records, then run the callback of each socket that has pending events."""
        if mask & _BROKEN:
            self._receive()
        due, self._due = self._due, {}
        for sock in due.values():
            self._dispatch_ready(sock)

    def _receive(self) -> None:
        try:
            data = self.link.recv(records.RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.mark_exited()
            return
        sockets, due = self.sockets, self._due
        for number, kind, size, payload in self._splitter.feed(data):
            sock = sockets.get(number)
            if sock is None:
                continue  # It was closed locally meanwhile.
            if kind == records.DATA:
                sock.received.append(payload)
            elif kind == records.TAKEN:
                sock.window += size
            elif kind == records.ENDED:
                sock.ended = True
            elif kind == records.LOST:
                sock.lost = True
            due[number] = sock

    def _dispatch_ready(self, sock: WorkerSocket) -> None:
        mask = sock.mask()
        if mask and sock.ready is not None:
            sock.ready(mask)
            self.recheck(sock)

    def recheck(self, sock: WorkerSocket) -> None:
        """Schedule the socket's callback for the next round if it has pending events."""
        number = sock.fileno()
        if sock.mask() and number in self.sockets:
            self._due[number] = sock
            self.set_interest()

    def mark_exited(self) -> None:
        """Mark the worker as exited and all its connections as lost."""
        self.gone = True
        self.stop_polling()
        for sock in list(self.sockets.values()):
            sock.lost = True
            sock.received.clear()  # There is no further callback to read it.
            self._dispatch_ready(sock)

    def shut_down(self) -> None:
        """Close the link, which makes the worker exit."""
        self.mark_exited()
        self.link.close()
        self._intake.close()


class WorkerSocket:
    """A ``ByteSocket`` proxy for a client socket owned by an I/O worker."""

    def __init__(self, worker: WorkerLink, number: int) -> None:
        self.ready: Ready | None = None
        self.interest = 0
        self.window = records.WINDOW_BYTES  # remaining flow-control window for data to the client
        self.received: list[bytes] = []
        self.ended = False
        self.lost = False
        self._worker = worker
        self._number = number
        self._read = 0  # bytes read and not yet acknowledged to the worker

    def fileno(self) -> int:
        """Return the connection number, which takes the place of a descriptor."""
        return self._number

    def wait_for(self, mask: int) -> None:
        """Set the events for which ``ready`` is called, like ``epoll.modify``."""
        self.interest = mask
        self._worker.recheck(self)

    def shutdown(self, how: int, /) -> None:
        """Do nothing: a worker does not fork, so ``close`` is sufficient."""
        del how

    def recv(self, size: int, /) -> bytes:
        """Return all buffered data, regardless of ``size``. The flow-control window bounds it."""
        del size
        if self.received:
            data = self.received[0] if len(self.received) == 1 else b"".join(self.received)
            self.received.clear()
            self._read += len(data)
            if self._read >= records.ACK_BYTES:
                self._worker.queue_record(self._number, records.TAKEN, self._read)
                self._read = 0
            return data
        if self.ended or self.lost:
            return b""
        raise BlockingIOError

    def send(self, data: bytes | memoryview, /) -> int:
        """Queue as much of ``data`` as the flow-control window allows, and return that number of bytes."""
        if self.lost:
            raise ConnectionResetError
        size = min(len(data), self.window)
        if not size:
            raise BlockingIOError
        self.window -= size
        self._worker.send(self._number, data if size == len(data) else data[:size])
        return size

    def close(self) -> None:
        """Close the connection. Data already sent is still delivered."""
        self._worker.close(self._number)

    def mask(self) -> int:
        """Return the pending events as an epoll mask."""
        if self.lost:
            return _BROKEN
        found: int = POLLIN if self.received or self.ended else 0
        if self.window > 0:
            found |= POLLOUT
        return found & self.interest
