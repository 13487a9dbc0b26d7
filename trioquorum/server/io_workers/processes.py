"""The fronts of a peer: started with it, started again when one ends, and ended with it."""

import itertools
import math
import resource
import socket
import subprocess
from contextlib import ExitStack
from typing import Final

import trio

from trioquorum.events import Events, FrontEnded
from trioquorum.pipeline.service import Service
from trioquorum.polling.dispatch import PolledSockets, Ready
from trioquorum.process.lifecycle import start_python, wait_or_kill
from trioquorum.server.admission import ClientSide
from trioquorum.server.io_workers.sockets import FrontLink, FrontSocket
from trioquorum.server.listener import ServedSockets

PAUSE_S: Final = 1.0
"""After a front has ended, until there is another one."""
BUFFER_BYTES: Final = 1 << 20
FILES_KEPT: Final = 32
"""Of the files that a front may open, for its own, and for connections that are closed here and still have replies."""
START_S: Final = 10.0
END_S: Final = 2.0
_COMMAND: Final = "from trioquorum.server.io_workers.process import main; main({}, {}, {})"


class Fronts:
    """``links`` are those that run. The role that the peer has polls them."""

    def __init__(self, count: int, stuck_ms: int, events: Events) -> None:
        """``stuck_ms`` is ``client_stuck_ms`` of the limits."""
        self.links: list[FrontLink] = []
        self.count = count
        self._stuck_ms = stuck_ms
        self._events = events
        self._numbers = itertools.count(1)
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)  # which fronts inherit
        self._sockets_max = math.inf if soft == resource.RLIM_INFINITY else soft - FILES_KEPT
        self._polled: PolledSockets | None = None

    def poll(self, polled: PolledSockets) -> None:
        """Have a role poll them, and those that come while it lasts."""
        self._polled = polled
        for front in self.links:
            front.poll(polled)

    def stop_polling(self) -> None:
        """The role has ended."""
        self._polled = None
        for front in self.links:
            front.stop_polling()

    def send_socket(self, sock: socket.socket) -> FrontSocket | None:
        """Hand a socket to the front that has fewest; ``None`` if there is no front for it."""
        front = min(self.links, key=lambda it: len(it.sockets), default=None)
        if front is None or len(front.sockets) >= self._sockets_max:
            return None
        return front.send_socket(next(self._numbers), sock)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Until cancelled; started when all have, or could not."""
        async with trio.open_nursery() as nursery:
            tried = [trio.Event() for _ in range(self.count)]
            for event in tried:
                nursery.start_soon(self._supervise, event, name="I/O worker")
            for event in tried:
                await event.wait()
            task_status.started()

    async def _supervise(self, tried: trio.Event) -> None:
        """Run one front after the other. While there is none, the peer serves its clients itself."""
        while True:
            try:
                reason = await self._run_one(tried)
            except OSError as error:
                reason = f"it cannot be started: {error.strerror}"
            tried.set()
            self._events.emit(FrontEnded(reason=reason))
            await trio.sleep(PAUSE_S)

    async def _run_one(self, tried: trio.Event) -> str:
        """Run a front; why it ended."""
        front, process = await _start(self._stuck_ms)
        try:
            with trio.move_on_after(START_S) as patience:
                await trio.lowlevel.wait_readable(front.link)  # It says that it is there, or has ended.
            if patience.cancelled_caught:
                return f"it did not start within {START_S:g} s"
            self.links.append(front)
            if self._polled is not None:
                front.poll(self._polled)
            tried.set()
            return f"exit code {await process.wait()}"
        finally:
            if front in self.links:
                self.links.remove(front)
            front.shut_down()
            with trio.CancelScope(shield=True):
                await wait_or_kill(process, END_S)  # It ends after it has handled what it was sent.


async def _start(stuck_ms: int) -> tuple[FrontLink, trio.Process]:
    """Start a process with the other ends of a link.

    Raises:
        OSError: the system does not let us.
    """
    with ExitStack() as stack:
        link, their_link = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        intake, their_intake = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for sock in (link, intake):
            stack.enter_context(sock)
            sock.setblocking(False)
        with their_link, their_intake:
            for sock in (link, their_link):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
            files = (their_link.fileno(), their_intake.fileno())
            command = _COMMAND.format(*files, stuck_ms)
            process = await start_python("-c", command, stdin=subprocess.DEVNULL, pass_fds=files)
        stack.pop_all()
        return FrontLink(link, intake), process


# The clients of all fronts while one role lasts.


class FrontPort(ServedSockets):
    """Serves the connections that ``serve_connection`` hands on. It polls their sockets for ``Sockets``."""

    def __init__(self, service: Service | None, shared: ClientSide, fronts: Fronts) -> None:
        super().__init__(service, shared)
        self._fronts = fronts
        self._taken: dict[int, FrontSocket] = {}

    def attach(self, polled: PolledSockets) -> "FrontPort":
        """Poll the links of the fronts; the rest is up to them."""
        self._fronts.poll(polled)
        return self

    def detach(self) -> None:
        """Leave the fronts to the next role."""
        self._fronts.stop_polling()

    def serve_connection(self, sock: socket.socket, name: str, ip: str) -> bool:
        """``HandOn``: serve a connection through a front, if there is one."""
        taken = self._fronts.send_socket(sock)
        if taken is None:
            return False
        self._taken[taken.fileno()] = taken
        self.sockets.add(taken, name, ip, trio.current_time())
        return True

    def send(self) -> None:
        """Send what the batch produced, once to each front."""
        super().send()
        for front in self._fronts.links:
            front.flush()

    def add(self, fd: int, mask: int, ready: Ready) -> None:
        """``Polled``."""
        sock = self._taken[fd]
        sock.ready = ready
        sock.wait_for(mask)

    def modify(self, fd: int, mask: int) -> None:
        """``Polled``."""
        self._taken[fd].wait_for(mask)

    def remove(self, fd: int) -> None:
        """``Polled``."""
        self._taken.pop(fd).ready = None
