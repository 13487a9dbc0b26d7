"""The peer's side of a front: what stands for the sockets that it has, and for the epoll that waits for them."""

from __future__ import annotations

import socket
from select import POLLERR, POLLHUP, POLLIN, POLLOUT
from typing import Final

from trioquorum.polling.dispatch import PolledSockets, Ready
from trioquorum.server.io_workers import records

_BROKEN: Final = POLLIN | POLLHUP | POLLERR


class FrontLink:
    """The connection to one front. It outlives roles; each of them polls it, and asks it for sockets."""

    def __init__(self, link: socket.socket, intake: socket.socket) -> None:
        self.link = link
        self.sockets: dict[int, FrontSocket] = {}
        self.gone = False
        self._polled: PolledSockets | None = None
        self._interest: int = POLLIN
        self._intake = intake
        self._splitter = records.RecordSplitter()
        self._out: list[bytes | memoryview] = []
        self._rest = memoryview(b"")
        self._due: dict[int, FrontSocket] = {}

    def poll(self, polled: PolledSockets) -> None:
        """Be polled by a role from now on."""
        self._polled = polled
        polled.add(self.link.fileno(), self._interest, self.handle_events)

    def stop_polling(self) -> None:
        """Be polled no longer."""
        polled, self._polled = self._polled, None
        if polled is not None:
            polled.remove(self.link.fileno())

    def send_socket(self, number: int, sock: socket.socket) -> FrontSocket | None:
        """Hand a socket on, which is closed here then; ``None`` if the front does not take it now."""
        if self.gone:
            return None
        try:
            socket.send_fds(self._intake, [number.to_bytes(records.NUMBER_BYTES, "big")], [sock.fileno()])
        except OSError:
            return None
        sock.close()
        self.sockets[number] = taken = FrontSocket(self, number)
        return taken

    def queue_record(self, number: int, kind: int, size: int) -> None:
        """Put a record without data among those for the front."""
        self._out.append(records.HEADER.pack(number, kind, size))

    def send(self, number: int, data: bytes | memoryview) -> None:
        """Put data for a client among the records."""
        for at in range(0, len(data), records.DATA_BYTES):
            piece = data[at : at + records.DATA_BYTES]
            self._out.append(records.HEADER.pack(number, records.DATA, len(piece)))
            self._out.append(piece)

    def close(self, number: int) -> None:
        """A client's socket is not used any more."""
        if self.sockets.pop(number, None) is not None:
            self._due.pop(number, None)
            self.queue_record(number, records.CLOSE, 0)

    def flush(self) -> None:
        """Send what was put, after what there was no room for."""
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
            return 0  # If the front is gone, ``_receive`` notices.

    def set_interest(self) -> None:
        """A socket that is due has the next round begin at once: there is room for what goes to the front."""
        wanted: int = POLLIN | POLLOUT if self._rest or self._due else POLLIN
        if wanted != self._interest:
            self._interest = wanted
            if self._polled is not None:
                self._polled.modify(self.link.fileno(), wanted)

    def handle_events(self, mask: int) -> None:
        """Call back once for each socket that is due, and for each that the front has news of."""
        if mask & _BROKEN:
            self._receive()
        due, self._due = self._due, {}
        for sock in due.values():
            self._call(sock)

    def _receive(self) -> None:
        try:
            data = self.link.recv(records.RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.lose_all()
            return
        sockets, due = self.sockets, self._due
        for number, kind, size, payload in self._splitter.feed(data):
            sock = sockets.get(number)
            if sock is None:
                continue  # It was closed here meanwhile.
            if kind == records.DATA:
                sock.came.append(payload)
            elif kind == records.TAKEN:
                sock.room += size
            elif kind == records.ENDED:
                sock.ended = True
            elif kind == records.LOST:
                sock.lost = True
            due[number] = sock

    def _call(self, sock: FrontSocket) -> None:
        mask = sock.mask()
        if mask and sock.ready is not None:
            sock.ready(mask)
            self.recheck(sock)

    def recheck(self, sock: FrontSocket) -> None:
        """Call back in the next round if there is a reason."""
        number = sock.fileno()
        if sock.mask() and number in self.sockets:
            self._due[number] = sock
            self.set_interest()

    def lose_all(self) -> None:
        """The front is gone, and every connection that it had."""
        self.gone = True
        self.stop_polling()
        for sock in list(self.sockets.values()):
            sock.lost = True
            sock.came.clear()  # Nobody calls again for what is read after this.
            self._call(sock)

    def shut_down(self) -> None:
        """Close the connection, which ends the front."""
        self.lose_all()
        self.link.close()
        self._intake.close()


class FrontSocket:
    """A client's socket that a front has: as much of a non-blocking socket as ``Sockets`` uses."""

    def __init__(self, front: FrontLink, number: int) -> None:
        self.ready: Ready | None = None
        self.interest = 0
        self.room = records.WINDOW_BYTES  # for what goes to the client
        self.came: list[bytes] = []
        self.ended = False
        self.lost = False
        self._front = front
        self._number = number
        self._read = 0  # and not reported to the front yet

    def fileno(self) -> int:
        """The number of the connection."""
        return self._number

    def wait_for(self, mask: int) -> None:
        """Have ``ready`` called for this from now on, as ``epoll.modify`` does."""
        self.interest = mask
        self._front.recheck(self)

    def shutdown(self, how: int, /) -> None:
        """Nothing: a front forks no processes, and ``close`` is enough."""
        del how

    def recv(self, size: int, /) -> bytes:
        """``socket.recv``, but all that has come, which is no more than a window."""
        del size
        if self.came:
            data = self.came[0] if len(self.came) == 1 else b"".join(self.came)
            self.came.clear()
            self._read += len(data)
            if self._read >= records.ACK_BYTES:
                self._front.queue_record(self._number, records.TAKEN, self._read)
                self._read = 0
            return data
        if self.ended or self.lost:
            return b""
        raise BlockingIOError

    def send(self, data: bytes | memoryview, /) -> int:
        """``socket.send``."""
        if self.lost:
            raise ConnectionResetError
        size = min(len(data), self.room)
        if not size:
            raise BlockingIOError
        self.room -= size
        self._front.send(self._number, data if size == len(data) else data[:size])
        return size

    def close(self) -> None:
        """``socket.close``: what was sent still goes out."""
        self._front.close(self._number)

    def mask(self) -> int:
        """What an epoll would report for it."""
        if self.lost:
            return _BROKEN
        found: int = POLLIN if self.came or self.ended else 0
        if self.room > 0:
            found |= POLLOUT
        return found & self.interest
