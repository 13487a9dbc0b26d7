"""One server in a thread of the test process, with an in-memory disk that survives restarts."""

from __future__ import annotations

import errno
import os
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

import trio

from trioquorum.config import ServerConfig
from trioquorum.errors import ConnectFailed, LinkClosed, LocalProtocolError, PeerProtocolError
from trioquorum.events import DigestMismatch, Established, Event, Events, StateChanged
from trioquorum.server.peer.run import Surroundings, serve
from trioquorum.server.pipeline.leader import LeaderService
from trioquorum.server.process.program_log import log_events
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.memory_disk import Effect, MemoryDisk
from trioquorum.system.clocks import monotonic_s, wall_clock_ms
from trioquorum.system.trio_thread import Main, ThreadEnded, TrioThread
from trioquorum.testing.configuration import ReservedPort
from trioquorum.testing.partitions import CutLink, Cuts
from trioquorum.testing.shared_clock import SharedClock
from trioquorum.transport import Address, Transports

# Each peer of a test ensemble runs in its own thread; the links between them are queues wrapped in ``CutLink``.
#
# The memory transport cannot be used here, because it is bound to one Trio run. ``ThreadNetwork`` is thread-safe.

BUFFER_BYTES_MAX: Final = 4 << 20
"""Maximum unread bytes in one direction of a link; a larger frame is accepted if the buffer is empty."""


class ServerThread:
    """A server that can be restarted with the data on its ``disk``.

    ``established`` is set while it is serving, and ``failure`` once it has failed. ``changed`` is called in the
    server's thread when either may have changed. ``network`` provides its links to other peers, and ``clock`` the
    time that it shares with them.
    """

    def __init__(
        self,
        number: int,
        config: ServerConfig,
        ports: Sequence[ReservedPort],
        changed: Callable[[], object],
        network: ThreadNetwork | None = None,
        clock: SharedClock | None = None,
    ) -> None:
        self.number = number
        self.name = f"peer{number}"
        self.config = config
        self.disk: MemoryDisk = _FastMemoryDisk()
        self.established: Established | None = None
        self.failure: BaseException | None = None
        self.database: Database
        self.service: LeaderService
        self._ports = ports
        self._changed = changed
        self._network = network
        self._clock = clock
        self._thread: TrioThread[object] | None = None
        self._power_off = False
        self._wall_origin_ms = wall_clock_ms() - int(1000 * monotonic_s())

    def _wall_ms(self) -> int:
        """Return a wall-clock time that advances even if the test freezes it. Session ids are derived from it."""
        return self._wall_origin_ms + int(1000 * monotonic_s())

    @property
    def running(self) -> bool:
        """Whether the server was started and has not been stopped or crashed since."""
        return self._thread is not None

    @property
    def state(self) -> str:
        """The server's state, for error messages."""
        if not self.running:
            return "is not running"
        return "is paused" if self.paused else self.established.role if self.established else "has no leader"

    @property
    def paused(self) -> bool:
        """Whether the server is paused."""
        return self._thread is not None and self._thread.held

    def start(self) -> None:
        """Start the server and wait until its client port is open.

        Raises:
            ValueError: the server is already running.
            Exception: the error that prevented it from starting.
        """
        if self._thread is not None:
            raise ValueError(f"{self.name} is already running")
        self.failure = None
        self._power_off = False
        self._thread = thread = TrioThread[object](f"ZooKeeper {self.name}", self._ended, self._clock)
        try:
            for port in self._ports:
                port.reserve()
            thread.start(self._main())
        except BaseException:
            self._mark_stopped()
            raise

    def _main(self) -> Main[object]:
        network = self._network
        transports = Transports() if network is None else Transports(memory=ThreadTransport(network, self.name))
        env = Surroundings(
            transports=transports,
            wall_ms=self._wall_ms,
            disks=(self.disk, self.disk),
            on_database=self._loaded,
            on_service=self._on_service,
            shares_process=True,
        )
        events = Events()
        events.subscribe(self._on_event, traces=False)
        log_events(events, self.name, queued=False)  # pytest attributes each record to the running test.
        main = partial(serve, self.config, events, env)
        return main if self._clock is None else partial(self._clock.run_member, self.name, main)

    def _loaded(self, database: Database) -> None:
        self.database = database

    def _on_service(self, service: LeaderService) -> None:
        self.service = service

    def _on_event(self, event: Event) -> None:
        if isinstance(event, StateChanged):
            self.established = None
        elif isinstance(event, Established):
            self.established = event
            self._changed()
        elif isinstance(event, DigestMismatch):
            self.failure = self.failure or AssertionError(f"{self.name} has diverged from the other peers: {event}")

    def _ended(self, failure: BaseException | None) -> None:
        self.established = None
        if failure is not None and not self._power_off:
            self.failure = failure
        self._changed()

    def stop(self) -> None:
        """Stop the server cleanly. Does nothing if it is not running."""
        thread = self._thread
        if thread is not None:
            thread.stop()
            self._mark_stopped()

    def forget(self) -> None:
        """Detach from the server's thread after a fork; it exists only in the parent process."""
        self._inherited, self._thread = self._thread, None

    def _mark_stopped(self) -> None:
        self._thread = None

    def crash(self) -> None:
        """Crash the server as in a power failure: only flushed data survives. Does nothing if it is not running."""
        thread = self._thread
        if thread is None:
            return
        try:
            if thread.held:
                self._cut_power()  # The loop is paused, so this also happens between two task steps.
            else:
                thread.call(self._cut_power)
        except ThreadEnded:
            pass  # The server had already failed.
        self.stop()

    def _cut_power(self) -> None:
        self._power_off = True
        self.disk = self.disk.crash()
        if self._network is not None:
            self._network.node_down(self.name)

    def wait_idle(self) -> None:
        """If the server is about to fail, wait until ``failure`` is set."""
        if self._thread is not None:
            self._thread.wait_idle()

    def wipe(self) -> None:
        """Erase the server's data.

        Raises:
            ValueError: the server is running.
        """
        if self.running:
            raise ValueError(f"{self.name} is running; stop it first")
        self.disk = _FastMemoryDisk()

    def pause(self) -> None:
        """Pause the server, as SIGSTOP pauses a process, until it is resumed or stopped.

        Raises:
            ThreadEnded: the server is not running, or is already paused.
        """
        self._running().hold()
        if self._clock is not None:
            self._clock.release(self.name)

    def resume(self) -> None:
        """Resume the server. Does nothing if it is not paused."""
        if self._thread is not None:
            self._thread.resume()

    def call(self, function: Callable[[], T]) -> T:
        """Call ``function`` in the server's thread and return its result.

        Raises:
            ThreadEnded: the server is not running, or is paused.
        """
        return self._running().call(function)

    def run(self, function: Callable[[], Awaitable[T]]) -> T:
        """Run the async ``function`` as a task in the server's thread and return its result.

        Raises:
            ThreadEnded: the server is not running, is paused, or stops before the task finishes.
        """
        return self._running().run(function)

    def _running(self) -> TrioThread[object]:
        if self._thread is None:
            raise ThreadEnded(f"{self.name} is not running")
        return self._thread


class _WaitQueue:
    """A wait queue for tasks of the Trio run that owns ``token``; ``wake`` may be called from any thread."""

    def __init__(self, token: trio.lowlevel.TrioToken) -> None:
        self.token = token
        self._lot = trio.lowlevel.ParkingLot()

    async def sleep(self) -> None:
        await self._lot.park()

    def wake(self) -> None:
        try:
            self.token.run_sync_soon(self._lot.unpark_all, idempotent=True)
        except trio.RunFinishedError:
            return  # The run has finished, so no task is waiting.


class _ThreadLink:
    """One end of a ``NowaitLink``, used by the Trio run that owns ``token``. Each counter has one writer thread."""

    other: _ThreadLink

    def __init__(
        self, node: str, token: trio.lowlevel.TrioToken, frame_bytes_max: int, open_ends: set[_ThreadLink]
    ) -> None:
        self.node = node
        self._sleeper = _WaitQueue(token)
        self._frame_bytes_max = frame_bytes_max
        self._open_ends = open_ends
        self._inbox: deque[bytes] = deque()
        self._sent_bytes = 0
        self._received_bytes = 0
        self._ended = ""  # why this end was closed; empty while it is open

    @property
    def remote(self) -> str:
        return f"memory://{self.other.node}"

    def send_nowait(self, frame: bytes) -> int | None:
        other = self.other
        unread = self._sent_bytes - other._received_bytes
        full = unread and unread + len(frame) > BUFFER_BYTES_MAX
        if full or len(frame) > self._frame_bytes_max or self._ended or other._ended:
            return None
        self._sent_bytes += len(frame)
        other._inbox.append(frame)
        other._sleeper.wake()
        return 0

    async def send_rest(self) -> None:
        await trio.lowlevel.checkpoint()

    async def send(self, frame: bytes) -> None:
        if len(frame) > self._frame_bytes_max:
            raise LocalProtocolError(
                f"a frame of {len(frame)} bytes exceeds the link's limit of {self._frame_bytes_max}"
            )
        await trio.lowlevel.checkpoint()
        while self.send_nowait(frame) is None:
            if reason := self._ended or self.other._ended:
                raise LinkClosed(f"{self.remote}: {reason}")
            await self._sleeper.sleep()

    async def receive(self) -> bytes:
        await trio.lowlevel.checkpoint()
        while True:
            # Read the closed state first: the other thread may send a last frame and close between the two reads.
            reason = self._ended or self.other._ended
            if self._inbox and not self._ended:
                break
            if reason:
                raise LinkClosed(f"{self.remote}: {reason}")
            await self._sleeper.sleep()
        frame = self._inbox.popleft()
        self._received_bytes += len(frame)
        self.other._sleeper.wake()
        if len(frame) > self._frame_bytes_max:
            self.end("closed")
            raise PeerProtocolError(
                f"a frame of {len(frame)} bytes exceeds the receive limit of {self._frame_bytes_max}"
            )
        return frame

    async def aclose(self) -> None:
        self.end("closed")
        await trio.lowlevel.checkpoint()

    def end(self, reason: str) -> None:
        """Close this end; the other end notices after it has received the frames already sent."""
        self._ended = self._ended or reason
        self._open_ends.discard(self)
        self._sleeper.wake()
        self.other._sleeper.wake()


class _Listener:
    """A listener on a ``ThreadNetwork``."""

    def __init__(self, network: ThreadNetwork, address: Address, frame_bytes_max: int) -> None:
        self.address = address
        self.frame_bytes_max = frame_bytes_max
        self.sleeper = _WaitQueue(trio.lowlevel.current_trio_token())
        self._backlog: deque[_ThreadLink] = deque()
        self._network = network
        self._closed = False

    async def accept(self) -> CutLink:
        await trio.lowlevel.checkpoint()
        while not self._closed:
            if self._backlog:
                return self._network.with_cuts(self._backlog.popleft())
            await self.sleeper.sleep()
        raise LinkClosed(f"{self.address}: the listener was closed")

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._network.listeners.pop((self.address.host, self.address.port), None)
            for end in self._backlog.copy():
                end.end("the listener was closed")
            self.sleeper.wake()

    def offer(self, end: _ThreadLink) -> None:
        """Queue a link for ``accept``; called in the connecting thread."""
        self._backlog.append(end)
        self.sleeper.wake()
        if self._closed:
            end.end("the listener was closed")


class ThreadNetwork:
    """The listeners, links and cuts of a threaded ensemble. A peer's node name is the host of its addresses."""

    def __init__(self) -> None:
        self.listeners: dict[tuple[str, int], _Listener] = {}
        self.open_ends: set[_ThreadLink] = set()
        self.cuts = Cuts()

    def with_cuts(self, end: _ThreadLink) -> CutLink:
        """Wrap one end of a link. Both ends obey the cuts, so that a close does not propagate across a partition."""
        return CutLink(end, self.cuts, (end.node, end.other.node))

    def node_down(self, node: str) -> None:
        """Break all links and listeners of a node, as a crash does; it may listen again later."""
        for (host, _), listener in list(self.listeners.items()):
            if host == node:
                listener.close()
        for end in self.open_ends.copy():
            if end.node == node:
                end.end("went down")


class ThreadTransport:
    """``memory://node:port`` for one node of a ``ThreadNetwork``."""

    def __init__(self, network: ThreadNetwork, node: str) -> None:
        self._network = network
        self._node = node

    async def listen(self, address: Address, *, frame_bytes_max: int) -> _Listener:
        """``Transport.listen``."""
        await trio.lowlevel.checkpoint()
        name = (address.host, address.port)
        if name in self._network.listeners:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE), str(address))
        listener = self._network.listeners[name] = _Listener(self._network, address, frame_bytes_max)
        return listener

    async def connect(self, address: Address, *, frame_bytes_max: int) -> CutLink:
        """``Transport.connect``."""
        network = self._network
        await network.cuts.wait_healed((self._node, address.host))
        listener = network.listeners.get((address.host, address.port))
        if listener is None:
            raise ConnectFailed(f"{address}: connection refused")
        here = _ThreadLink(self._node, trio.lowlevel.current_trio_token(), frame_bytes_max, network.open_ends)
        there = _ThreadLink(address.host, listener.sleeper.token, listener.frame_bytes_max, network.open_ends)
        here.other, there.other = there, here
        network.open_ends.update((here, there))
        listener.offer(there)
        return network.with_cuts(here)


T = TypeVar("T")


class _FastMemoryDisk(MemoryDisk):
    """A memory disk whose metadata operations do not yield; yielding would add a quarter to a server's startup time.

    Appends still yield, so that transactions are batched.
    """

    async def list(self) -> list[str]:
        await trio.lowlevel.checkpoint_if_cancelled()
        return sorted(self.files)

    async def change(self, name: str, size: int, effect: Effect) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        del size
        self._check(name)
        effect(self.files)
        self._changed(name)
