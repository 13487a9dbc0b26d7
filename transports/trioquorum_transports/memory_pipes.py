"""Building blocks of in-memory links: a ``Path`` holds faults, a ``Pipe`` frames in flight, a ``Wire`` two pipes.

Nothing runs in the background. Each frame carries its arrival time and the receiver sleeps until then, so ordering
depends only on Trio's schedule and everything works under a mock clock.
"""

import math
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Final, Protocol

import msgspec
import trio

BUFFER_BYTES_MAX: Final = 1 << 20  # unreceived bytes per direction of a link; a larger frame is sent alone
BUFFER_FRAMES_MAX: Final = 1024

Seam = Callable[[bytes], int]
"""Returns the offset in a stream chunk at which the link breaks (earlier bytes arrive), or 0 for no break."""

Tap = Callable[[tuple[str, str], int, bool, bytes, int], None]
"""Called with (connecting and listening node, listener's port, whether the connecting end sends, frame, link number).
"""

Interceptor = Callable[["Outlet", bytes], None]
"""Called with each frame instead of sending it. It passes the frame on, in any number of parts, to the outlet."""


class Sleeper(Protocol):
    """The wait primitive of a pipe's receiver; see ``ScopedSleeper``."""

    @property
    def waiting(self) -> bool: ...

    async def wait(self, deadline: float) -> None: ...

    def wake_at(self, deadline: float) -> None: ...

    def wake(self) -> None: ...


class ScopedSleeper:
    """A ``Sleeper`` built on Trio's public API, for one task at a time."""

    def __init__(self) -> None:
        self._lot = trio.lowlevel.ParkingLot()
        self._timeout_scope = trio.CancelScope()

    @property
    def waiting(self) -> bool:
        """True while a task is waiting."""
        return bool(self._lot)

    async def wait(self, deadline: float) -> None:
        """Sleep until ``wake`` is called or ``deadline`` passes."""
        with trio.CancelScope(deadline=deadline) as self._timeout_scope:
            await self._lot.park()

    def wake_at(self, deadline: float) -> None:
        """Change the deadline of the waiting task."""
        self._timeout_scope.deadline = deadline

    def wake(self) -> None:
        """Wake the waiting task, if any."""
        self._lot.unpark_all()


class Path(msgspec.Struct):
    """The latency, bandwidth and faults of one direction between two nodes."""

    delay_s: float = 0.0
    jitter_s: float = 0.0
    random: Random | None = None
    cut: bool = False
    bytes_per_s: float = math.inf
    free_at_s: float = 0.0  # when everything sent so far has been transmitted
    break_rate: float = 0.0
    breaks: Random | None = None
    stream_ports: frozenset[int] = frozenset()
    seam: Seam | None = None
    interceptor: Interceptor | None = None

    def arrival_s(self, size: int) -> float:
        """Return the arrival time of a frame of ``size`` bytes sent now, and reserve its transmission time."""
        now = trio.current_time()
        if size and self.bytes_per_s < math.inf:
            now = self.free_at_s = max(now, self.free_at_s) + size / self.bytes_per_s
        return now + self.latency_s()

    def latency_s(self) -> float:
        """Return the latency of the next frame, including jitter."""
        return self.delay_s + (self.random.uniform(0.0, self.jitter_s) if self.random else 0.0)


class Pipe:
    """One direction of a link: the frames in flight, and those that have arrived but are unread."""

    def __init__(self, path: Path, receiver: Sleeper) -> None:
        self.arrived: deque[bytes] = deque()
        self.ended = ""  # the reason why no more frames will arrive
        self.sender = trio.lowlevel.ParkingLot()
        self.receiver = receiver
        self.stalled = False
        self.path = path
        self._close_reason = "closed by the other end"
        self._in_flight: deque[tuple[float, bytes | None]] = deque()  # arrival time and frame; None is a close
        self._bytes = 0  # in flight and arrived

    def has_capacity(self, size: int) -> bool:
        """Return whether the buffer has capacity for a frame of ``size`` bytes."""
        frames = len(self._in_flight) + len(self.arrived)
        return frames == 0 or (frames < BUFFER_FRAMES_MAX and self._bytes + size <= BUFFER_BYTES_MAX)

    def put(self, frame: bytes | None, delay_s: float = 0.0) -> None:
        """Send a frame, or ``None`` for a close. It never overtakes earlier frames, whatever its latency."""
        due = self.path.arrival_s(len(frame or b"")) + delay_s
        self._in_flight.append((due, frame))
        self._bytes += len(frame or b"")
        if len(self._in_flight) > 1 or not self.receiver.waiting or self.path.cut or self.stalled:
            return  # The receiver already has an earlier deadline, or is woken later.
        if due > trio.current_time():
            self.receiver.wake_at(due)
        else:
            self.receiver.wake()

    def hold(self) -> Callable[[], None]:
        """Keep everything that is sent from now on in flight, until the returned function is called."""
        barrier = (math.inf, b"")  # It is never due, so nothing after it arrives.
        self._in_flight.append(barrier)

        def release() -> None:
            self._in_flight = deque(entry for entry in self._in_flight if entry is not barrier)
            self.wake()

        return release

    def breaks_link(self) -> bool:
        """Draw whether the link breaks during the next frame."""
        path = self.path
        return path.breaks is not None and path.breaks.random() < path.break_rate

    def seam(self, frame: bytes, port: int) -> int:
        """Return the offset in ``frame`` at which a scripted break occurs, or 0."""
        path = self.path
        return path.seam(frame) if path.seam is not None and port in path.stream_ports else 0

    def put_truncated(self, frame: bytes, port: int, kept: int = 0) -> None:
        """Break the link during ``frame``. On a stream port a prefix still arrives.

        The prefix is ``kept`` bytes long, or of random length if ``kept`` is 0.
        """
        path = self.path
        if not kept and path.breaks is not None and port in path.stream_ports:
            kept = path.breaks.randrange(len(frame) or 1)
        if kept:
            self.put(frame[:kept])
        self.put_break()

    def put_break(self) -> None:
        """Break the link after the frames that were sent so far."""
        self._close_reason = "the link broke"
        self.put(None)

    def pop_frame(self) -> bytes:
        """Remove and return the oldest received frame."""
        frame = self.arrived.popleft()
        self._bytes -= len(frame)
        if self.sender:
            self.sender.unpark_all()
        return frame

    def deliver_due(self) -> float:
        """Move due frames to ``arrived``. Return the next arrival time, or ``inf`` if none is scheduled."""
        if not self._in_flight or self.path.cut or self.stalled:
            return math.inf
        now = trio.current_time()
        while self._in_flight:
            due, frame = self._in_flight[0]
            if due > now:
                return due
            self._in_flight.popleft()
            if frame is None:
                self.ended = self.ended or self._close_reason
            else:
                self.arrived.append(frame)
        return math.inf

    def skip_transmission(self) -> None:
        """Treat all frames that wait for bandwidth as transmitted."""
        path = self.path
        path.free_at_s = 0.0
        latest = trio.current_time() + path.delay_s + path.jitter_s
        self._in_flight = deque((latest, it[1]) if latest < it[0] < math.inf else it for it in self._in_flight)

    def end(self, reason: str) -> None:
        """End this direction. Received frames stay readable, and frames in flight are lost."""
        self.deliver_due()
        self._in_flight.clear()
        self.ended = self.ended or reason

    def wake(self) -> None:
        """Wake the tasks waiting at either end."""
        self.sender.unpark_all()
        self.receiver.wake()


class Wire:
    """Both directions of a link between two nodes. It stays in ``wires`` as long as faults can affect it."""

    def __init__(
        self,
        wires: "dict[Wire, None]",
        nodes: tuple[str, str],
        there: Path,
        back: Path,
        port: int = 0,
        tap: Tap | None = None,
        number: int = 0,
        new_sleeper: Callable[[], Sleeper] = ScopedSleeper,
    ) -> None:
        self.nodes = nodes
        self.number = number
        self.port = port
        self.tap = tap
        self.there = Pipe(there, new_sleeper())
        self.back = Pipe(back, new_sleeper())
        self._wires = wires
        self._open_ends = 2
        wires[self] = None

    def connects(self, a: str, b: str) -> bool:
        """Return whether this link connects ``a`` and ``b``, in either direction."""
        return self.nodes in {(a, b), (b, a)}

    def deliver_due(self) -> None:
        """Deliver the due frames in both directions."""
        self.there.deliver_due()
        self.back.deliver_due()

    @property
    def stalled(self) -> bool:
        """True if the link no longer delivers anything."""
        return self.there.stalled

    def stall(self) -> None:
        """Stop delivering in both directions, including closes."""
        self.deliver_due()
        self.there.stalled = self.back.stalled = True

    def skip_transmission(self) -> None:
        """Treat all frames that wait for bandwidth as transmitted, in both directions."""
        self.there.skip_transmission()
        self.back.skip_transmission()
        self.wake()

    def wake(self) -> None:
        """Wake every task waiting on the link."""
        self.there.wake()
        self.back.wake()

    def put(self, pipe: Pipe, frame: bytes) -> None:
        """Send a frame through ``pipe`` or its interceptor, or break the link during the frame if a fault is due."""
        seam = pipe.seam(frame, self.port)
        if seam or pipe.breaks_link():
            pipe.put_truncated(frame, self.port, seam)
            self.notify_sender_of_break(pipe)
        elif pipe.path.interceptor is None:
            pipe.put(frame)
        else:
            pipe.path.interceptor(Outlet(self, pipe), frame)

    def notify_sender_of_break(self, pipe: Pipe) -> None:
        """End the link for the sender of ``pipe`` at once. The receiver first gets the earlier frames."""
        (self.back if pipe is self.there else self.there).end("the link broke")
        self.wake()

    def record_end_closed(self) -> None:
        """Record that one of the two ends was closed."""
        self._open_ends -= 1
        if not self._open_ends:
            self._wires.pop(self, None)
        self.wake()

    def reset(self, reason: str) -> None:
        """Reset the link at both ends."""
        self.there.end(reason)
        self.back.end(reason)
        self._wires.pop(self, None)
        self.wake()


class Outlet:
    """One direction of a link to the listener at ``port``, as an ``Interceptor`` sees it."""

    def __init__(self, wire: Wire, pipe: Pipe) -> None:
        self.port = wire.port
        self._wire = wire
        self._pipe = pipe

    def send(self, frame: bytes, delay_s: float) -> None:
        """Send ``frame``, and add ``delay_s`` to its latency."""
        self._pipe.put(frame, delay_s)

    def hold(self) -> Callable[[], None]:
        """Keep everything that is sent from now on in flight, until the returned function is called."""
        return self._pipe.hold()

    def break_link(self) -> None:
        """Break the link after the frames that were sent so far."""
        self._pipe.put_break()
        self._wire.notify_sender_of_break(self._pipe)
