"""Supervision of a peer's I/O worker processes: start, restart after an exit, and shutdown."""

import itertools
import math
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

import trio

from trioquorum.events import Events, FrontEnded
from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.client_port.io_workers.sockets import WorkerLink, WorkerSocket
from trioquorum.server.client_port.listener import ServedSockets
from trioquorum.server.process.lifecycle import start_python, wait_or_kill
from trioquorum.system.platforms.processes import open_files_max
from trioquorum.system.polling.dispatch import PolledSockets, Ready

RESTART_DELAY_S: Final = 1.0
"""Delay before a worker that has exited is restarted."""
BUFFER_BYTES: Final = 1 << 20
RESERVED_FILES: Final = 32
"""Descriptors that a worker reserves for itself and for closed connections that still have replies to send."""
START_TIMEOUT_S: Final = 10.0
EXIT_TIMEOUT_S: Final = 2.0
_COMMAND: Final = "from trioquorum.server.client_port.io_workers.process import main; main({}, {}, {})"


class IoWorkerPool:
    """The I/O workers of a peer. ``links`` has one entry per running worker; ``WorkerPort`` polls them."""

    def __init__(self, count: int, stuck_ms: int, events: Events) -> None:
        """``stuck_ms`` is the ``client_stuck_ms`` limit."""
        self.links: list[WorkerLink] = []
        self.pids: set[int] = set()
        self.count = count
        self._stuck_ms = stuck_ms
        self._events = events
        self._numbers = itertools.count(1)
        self._sockets_max = (open_files_max() or math.inf) - RESERVED_FILES  # The workers inherit the limit.
        self._polled: PolledSockets | None = None

    def poll(self, polled: PolledSockets) -> None:
        """Register the current and future worker links with a poller."""
        self._polled = polled
        for worker in self.links:
            worker.poll(polled)

    def stop_polling(self) -> None:
        """Unregister the worker links."""
        self._polled = None
        for worker in self.links:
            worker.stop_polling()

    def send_socket(self, sock: socket.socket) -> WorkerSocket | None:
        """Pass a socket to the least loaded worker. Return ``None`` if no worker can take it."""
        worker = min(self.links, key=lambda it: len(it.sockets), default=None)
        if worker is None or len(worker.sockets) >= self._sockets_max:
            return None
        return worker.send_socket(next(self._numbers), sock)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Supervise the workers until cancelled. Reports started once each worker has started or failed to."""
        async with trio.open_nursery() as nursery:
            tried = [trio.Event() for _ in range(self.count)]
            for event in tried:
                nursery.start_soon(self._supervise, event, name="I/O worker")
            for event in tried:
                await event.wait()
            task_status.started()

    async def _supervise(self, tried: trio.Event) -> None:
        """Run one worker and restart it whenever it exits. Without workers, the peer serves its clients itself."""
        while True:
            try:
                reason = await self._run_one(tried)
            except OSError as error:
                reason = f"it cannot be started: {error.strerror}"
            tried.set()
            self._events.emit(FrontEnded(reason=reason))
            await trio.sleep(RESTART_DELAY_S)

    async def _run_one(self, tried: trio.Event) -> str:
        """Run one worker process and return the reason it ended."""
        worker, process = await _start(self._stuck_ms)
        self.pids.add(process.pid)
        try:
            with trio.move_on_after(START_TIMEOUT_S) as start_scope:
                await trio.lowlevel.wait_readable(worker.link)  # Readable once the worker is ready, or has exited.
            if start_scope.cancelled_caught:
                return f"it did not start within {START_TIMEOUT_S:g} s"
            self.links.append(worker)
            if self._polled is not None:
                worker.poll(self._polled)
            tried.set()
            return f"exit code {await process.wait()}"
        finally:
            self.pids.discard(process.pid)
            if worker in self.links:
                self.links.remove(worker)
            worker.shut_down()
            with trio.CancelScope(shield=True):
                await wait_or_kill(process, EXIT_TIMEOUT_S)  # It exits after processing its pending records.


async def _start(stuck_ms: int) -> tuple[WorkerLink, trio.Process]:
    """Start a worker process and return the link to it.

    Raises:
        OSError: the process or its sockets cannot be created.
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
        return WorkerLink(link, intake), process


class WorkerPort(ServedSockets):
    """Serves the connections offloaded to I/O workers, and acts as their poller for ``Sockets``."""

    def __init__(self, shared: ClientSide, io_workers: IoWorkerPool) -> None:
        super().__init__(shared)
        self._workers = io_workers
        self._proxies: dict[int, WorkerSocket] = {}

    @contextmanager
    def _polling(self) -> Iterator["WorkerPort"]:
        """Poll the worker links, which report the events of their sockets."""
        with super()._polling():
            self._workers.poll(self._polled)
            try:
                yield self
            finally:
                self._workers.stop_polling()

    def serve_connection(self, sock: socket.socket, name: str, ip: str) -> bool:
        """Offload a connection to an I/O worker. Return false if none takes it."""
        proxy = self._workers.send_socket(sock)
        if proxy is None:
            return False
        self._proxies[proxy.fileno()] = proxy
        self.sockets.add(proxy, name, ip, trio.current_time())
        return True

    def send(self) -> None:
        """Send the output of the current batch, with one system call per worker."""
        super().send()
        for worker in self._workers.links:
            worker.flush()

    def add(self, fd: int, mask: int, ready: Ready) -> None:
        """Call ``ready`` for the events in ``mask`` of a worker's socket."""
        sock = self._proxies[fd]
        sock.ready = ready
        sock.wait_for(mask)

    def modify(self, fd: int, mask: int) -> None:
        """Change the event mask of a worker's socket."""
        self._proxies[fd].wait_for(mask)

    def remove(self, fd: int) -> None:
        """Stop reporting events of a worker's socket."""
        self._proxies.pop(fd).ready = None
