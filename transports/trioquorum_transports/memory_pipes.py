"""What the memory transport's links are made of: paths with faults, pipes of frames in flight, wires of two pipes.

Nothing runs in the background: each frame is stamped with the moment it is due and its receiver sleeps until then, so
that order depends on the Trio schedule alone and everything works under a mock clock.
"""

import math
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Final, Protocol

import msgspec
import trio

BUFFER_BYTES_MAX: Final = 1 << 20  # sent and not received, one direction of a link; a larger frame goes alone
BUFFER_FRAMES_MAX: Final = 1024

Seam = Callable[[bytes], int]
"""Where the link is to break in a piece of a stream: after this number of bytes, which arrive; 0 if it is not."""

Tap = Callable[[tuple[str, str], int, bool, bytes, int], None]
"""(nodes of dialler and listener, port of the listener, whether the dialler sends, frame, number of the link)."""


class Sleeper(Protocol):
    """Where the receiver of a pipe waits; ``ScopedSleeper`` documents it."""

    @property
    def waiting(self) -> bool: ...

    async def wait(self, deadline: float) -> None: ...

    def wake_at(self, deadline: float) -> None: ...

    def wake(self) -> None: ...


class ScopedSleeper:
    """A ``Sleeper`` made of Trio's public parts; for one task at a time."""

    def __init__(self) -> None:
        self._lot = trio.lowlevel.ParkingLot()
        self._patience = trio.CancelScope()

    @property
    def waiting(self) -> bool:
        """Whether a task does."""
        return bool(self._lot)

    async def wait(self, deadline: float) -> None:
        """Until ``wake`` is called, or until ``deadline``."""
        with trio.CancelScope(deadline=deadline) as self._patience:
            await self._lot.park()

    def wake_at(self, deadline: float) -> None:
        """Give the task that waits another deadline."""
        self._patience.deadline = deadline

    def wake(self) -> None:
        """End the wait, if there is one."""
        self._lot.unpark_all()


class Path(msgspec.Struct):
    """Faults on the way from one node to another."""

    delay_s: float = 0.0
    jitter_s: float = 0.0
    random: Random | None = None
    cut: bool = False
    bytes_per_s: float = math.inf
    free_at_s: float = 0.0  # when all that was sent has left the sender
    break_rate: float = 0.0
    breaks: Random | None = None
    stream_ports: frozenset[int] = frozenset()
    seam: Seam | None = None

    def arrival_s(self, size: int) -> float:
        """When a frame of ``size`` bytes that is sent now arrives; those after it wait until it has left."""
        now = trio.current_time()
        if size and self.bytes_per_s < math.inf:
            now = self.free_at_s = max(now, self.free_at_s) + size / self.bytes_per_s
        return now + self.latency_s()

    def latency_s(self) -> float:
        """How long the next frame takes."""
        return self.delay_s + (self.random.uniform(0.0, self.jitter_s) if self.random else 0.0)


class Pipe:
    """One direction of a link: what is in flight, and what has arrived at the receiving end."""

    def __init__(self, path: Path, receiver: Sleeper) -> None:
        self.arrived: deque[bytes] = deque()
        self.ended = ""  # why nothing more will arrive
        self.sender = trio.lowlevel.ParkingLot()
        self.receiver = receiver
        self.stalled = False
        self._path = path
        self._last_words = "closed by the other end"
        self._flight: deque[tuple[float, bytes | None]] = deque()  # when due, and the frame; None closes
        self._bytes = 0  # in flight and arrived

    def has_room(self, size: int) -> bool:
        """True when a frame of ``size`` bytes may be put."""
        frames = len(self._flight) + len(self.arrived)
        return frames == 0 or (frames < BUFFER_FRAMES_MAX and self._bytes + size <= BUFFER_BYTES_MAX)

    def put(self, frame: bytes | None) -> None:
        """Send a frame off, or the close; it waits after what was sent before, however fast it is itself."""
        due = self._path.arrival_s(len(frame or b""))
        self._flight.append((due, frame))
        self._bytes += len(frame or b"")
        if len(self._flight) > 1 or not self.receiver.waiting or self._path.cut or self.stalled:
            return  # Who waits knows when to look, or will be woken.
        if due > trio.current_time():
            self.receiver.wake_at(due)
        else:
            self.receiver.wake()

    def breaks_link(self) -> bool:
        """Whether the next frame is one that does not arrive."""
        path = self._path
        return path.breaks is not None and path.breaks.random() < path.break_rate

    def seam(self, frame: bytes, port: int) -> int:
        """After how many bytes of it the link breaks on purpose, 0 if it does not."""
        path = self._path
        return path.seam(frame) if path.seam is not None and port in path.stream_ports else 0

    def put_start(self, frame: bytes, port: int, kept: int = 0) -> None:
        """Send off what arrives of a frame in which the link breaks: of a stream its first bytes, else nothing.

        As many as are ``kept``, or as chance wants.
        """
        path = self._path
        if not kept and path.breaks is not None and port in path.stream_ports:
            kept = path.breaks.randrange(len(frame) or 1)
        if kept:
            self.put(frame[:kept])
        self._last_words = "the link broke"
        self.put(None)

    def pop_frame(self) -> bytes:
        """The oldest frame that has arrived."""
        frame = self.arrived.popleft()
        self._bytes -= len(frame)
        if self.sender:
            self.sender.unpark_all()
        return frame

    def deliver_due(self) -> float:
        """Let arrive what is due; returns when the next frame is due, ``inf`` when nothing is scheduled."""
        if not self._flight or self._path.cut or self.stalled:
            return math.inf
        now = trio.current_time()
        while self._flight:
            due, frame = self._flight[0]
            if due > now:
                return due
            self._flight.popleft()
            if frame is None:
                self.ended = self.ended or self._last_words
            else:
                self.arrived.append(frame)
        return math.inf

    def hurry(self) -> None:
        """What has waited for its turn to leave has left by now."""
        path = self._path
        path.free_at_s = 0.0
        latest = trio.current_time() + path.delay_s + path.jitter_s
        self._flight = deque((min(due, latest), frame) for due, frame in self._flight)

    def end(self, reason: str) -> None:
        """What has arrived stays readable, what is in flight is lost."""
        self.deliver_due()
        self._flight.clear()
        self.ended = self.ended or reason

    def wake(self) -> None:
        """Let tasks that wait at either end look again."""
        self.sender.unpark_all()
        self.receiver.wake()


class Wire:
    """Both directions of a link between two nodes; ``wires`` holds it until no fault can concern it any more."""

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

    def joins(self, a: str, b: str) -> bool:
        """True for a link between these two, whichever dialled."""
        return self.nodes in {(a, b), (b, a)}

    def deliver_due(self) -> None:
        """Let arrive what is due, both ways."""
        self.there.deliver_due()
        self.back.deliver_due()

    @property
    def stalled(self) -> bool:
        """Whether nothing arrives any more."""
        return self.there.stalled

    def stall(self) -> None:
        """Let nothing more arrive, in either direction, closes included."""
        self.deliver_due()
        self.there.stalled = self.back.stalled = True

    def hurry(self) -> None:
        """Nothing waits any more for its turn to leave, in either direction."""
        self.there.hurry()
        self.back.hurry()
        self.wake()

    def wake(self) -> None:
        """Let every task that waits on the link look again."""
        self.there.wake()
        self.back.wake()

    def put(self, pipe: Pipe, frame: bytes) -> None:
        """Send a frame off in one direction, unless it is one in which the link breaks."""
        seam = pipe.seam(frame, self.port)
        if not (seam or pipe.breaks_link()):
            pipe.put(frame)
            return
        # The receiver learns of it when what was sent before has arrived, the sender at once.
        pipe.put_start(frame, self.port, seam)
        (self.back if pipe is self.there else self.there).end("the link broke")
        self.wake()

    def end_closed(self) -> None:
        """One of the two ends was closed."""
        self._open_ends -= 1
        if not self._open_ends:
            self._wires.pop(self, None)
        self.wake()

    def break_off(self, reason: str) -> None:
        """End the link for both ends at once."""
        self.there.end(reason)
        self.back.end(reason)
        self._wires.pop(self, None)
        self.wake()
