"""Records, holds, delays and loses the packets and votes of an in-memory ensemble.

The memory network carries frames, and a frame has one vote or several packets. While a rule is in force,
``PacketRouter`` intercepts every frame between two peers as it is sent, and decodes it. If a rule affects a packet in
the middle of a frame, the router splits the frame there, so the earlier packets still arrive. Without a rule, the
network has no interceptor and nothing is decoded.

A test must never produce an execution that a real network cannot, because it would report a bug that does not exist.
So a link stays ordered: frames wait behind a held one, also when the link closes, and a lost packet breaks its link.
For the same reason, a frame with HEARD is never split: a learner relies on getting all of it at once.

The rules act after the safety checker, which has to see each frame as it was sent.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from itertools import permutations
from typing import Final

import msgspec
import trio

from trioquorum.errors import PeerProtocolError
from trioquorum.testing.arguments import check_ids
from trioquorum.testing.network import CLIENT_PORT, Network, Outlet
from trioquorum.wire.election import decode_notification
from trioquorum.wire.quorum import PacketType, QuorumPacket, decode_packets, encode_packets

PACKETS_MAX: Final = 100_000
DATA_BYTES_MAX: Final = 64 << 20
WAIT_S: Final = 60.0

_TYPES: Final = {int(kind): kind for kind in PacketType}


class Vote(msgspec.Struct, frozen=True):
    """An election message: a vote for ``leader``, whose history ends at ``zxid`` in the epoch ``peer_epoch``.

    ``state`` is the sender's: looking, following, leading or observing. ``round`` counts its elections.
    """

    state: str
    leader: int
    zxid: int
    peer_epoch: int
    round: int

    def __repr__(self) -> str:
        fields = f"leader={self.leader}, zxid={self.zxid:#x}, peer_epoch={self.peer_epoch}, round={self.round}"
        return f"Vote({self.state}, {fields})"


class SentPacket(msgspec.Struct, frozen=True):
    """A packet or a vote, with the time on Trio's clock at which it was sent, and the ids of the two peers."""

    time_s: float
    sender: int
    receiver: int
    packet: QuorumPacket | Vote

    def __repr__(self) -> str:
        return f"<{self.time_s:.3f} s, {self.sender} -> {self.receiver}: {self.packet!r}>"


class Capture:
    """The packets that have matched a rule, such as that of ``MemoryEnsemble.record_packets``.

    Beyond 100,000 packets or 64 MiB of data, the oldest are discarded, and ``discarded`` counts those.
    """

    def __init__(self) -> None:
        self.discarded = 0
        self._packets: deque[SentPacket] = deque()
        self._data_bytes = 0
        self._returned = 0  # the number of packets that ``wait`` has passed, including discarded ones
        self._has_ended = False
        self._error: Exception | None = None  # raised by the rule's predicate
        self._changed = trio.lowlevel.ParkingLot()

    @property
    def packets(self) -> list[SentPacket]:
        """The matching packets, oldest first."""
        return list(self._packets)

    async def wait(self, within_s: float = WAIT_S) -> SentPacket:
        """Return the oldest matching packet that no earlier call has returned, and wait for one if necessary.

        Raises:
            trio.TooSlowError: no further packet has matched in time, or before the end of the block.
        """
        await trio.lowlevel.checkpoint()
        with trio.move_on_after(within_s):
            while not (self._has_unreturned or self._has_ended or self._error):
                await self._changed.park()
        self._raise_error()
        if not self._has_unreturned:
            limit = "before the end of the block" if self._has_ended else f"within {within_s:g} s"
            raise trio.TooSlowError(f"no further packet has matched {limit}")
        index = max(self._returned - self.discarded, 0)
        self._returned = self.discarded + index + 1
        return self._packets[index]

    @property
    def _has_unreturned(self) -> bool:
        return self._returned < self.discarded + len(self._packets)

    def _add(self, sent: SentPacket) -> None:
        self._packets.append(sent)
        self._data_bytes += _data_bytes(sent)
        while len(self._packets) > PACKETS_MAX or (self._data_bytes > DATA_BYTES_MAX and len(self._packets) > 1):
            self._data_bytes -= _data_bytes(self._packets.popleft())
            self.discarded += 1
        self._changed.unpark_all()

    def _raise_error(self) -> None:
        error, self._error = self._error, None
        if error is not None:
            raise error


def _data_bytes(sent: SentPacket) -> int:
    return 0 if isinstance(sent.packet, Vote) else len(sent.packet.data or b"")


class Rule(msgspec.Struct, eq=False):
    """Selects packets, and says what happens to them. ``releases`` has a function for each packet that it holds."""

    types: tuple[PacketType | type[Vote], ...]
    sender: int | None
    receiver: int | None
    where: Callable[[SentPacket], object] | None
    holds: bool = False
    loses: bool = False
    delay_s: float = 0.0
    capture: Capture = msgspec.field(default_factory=Capture)
    releases: list[Callable[[], None]] = []

    def check(self, ids: Mapping[int, object]) -> None:
        """Refuse a rule that could never match, because its test would silently run without the fault."""
        for kind in self.types:
            if not (isinstance(kind, PacketType) or kind is Vote):
                raise TypeError(f"{kind!r} is not a packet type; pass PacketType.COMMIT or Vote, or where=function")
        check_ids([peer for peer in (self.sender, self.receiver) if peer is not None], ids)
        if self.sender is not None and self.sender == self.receiver:
            raise ValueError(f"peer {self.sender} sends no packets to itself")
        if not 0 <= self.delay_s < math.inf:
            raise ValueError(f"delay_s must be finite and not negative, but is {self.delay_s}")

    def matches(self, sent: SentPacket) -> bool:
        """Return whether the rule selects ``sent``. The test gets an error of ``where``, not the sending peer."""
        kind = Vote if isinstance(sent.packet, Vote) else sent.packet.type
        if self.types and kind not in self.types:
            return False
        if self.sender not in (None, sent.sender) or self.receiver not in (None, sent.receiver):
            return False
        try:
            return self.where is None or bool(self.where(sent))
        except Exception as error:  # noqa: BLE001  (``Capture.wait`` or the end of the block raises it)
            self.capture._error = self.capture._error or error
            self.capture._changed.unpark_all()
            return False


class PacketRouter:
    """Applies the rules that are in force to the frames between the peers whose network ``nodes`` are given by id."""

    def __init__(self, network: Network, nodes: Mapping[int, str]) -> None:
        self._network = network
        self._nodes = nodes
        self._rules: list[Rule] = []

    @contextmanager
    def apply(self, rule: Rule) -> Iterator[Capture]:
        """Keep ``rule`` in force for the duration of the block, and then release the packets that it holds."""
        rule.check(self._nodes)
        self._rules.append(rule)
        self._update_interceptors()
        try:
            yield rule.capture
        finally:
            self._rules.remove(rule)
            self._update_interceptors()
            for release in rule.releases:
                release()
            rule.capture._has_ended = True
            rule.capture._changed.unpark_all()
            rule.capture._raise_error()

    def _update_interceptors(self) -> None:
        for sender, receiver in permutations(self._nodes, 2):
            interceptor = partial(self._route, sender, receiver) if self._rules else None
            self._network.intercept(self._nodes[sender], self._nodes[receiver], interceptor)

    def _route(self, sender: int, receiver: int, outlet: Outlet, frame: bytes) -> None:
        packets = [] if outlet.port == CLIENT_PORT else _decode(frame)
        faults: dict[int, list[Rule]] = {}  # by the index of the packet at which they take effect
        is_atomic = any(isinstance(it, QuorumPacket) and it.type == PacketType.HEARD for it in packets)
        for index, packet in enumerate(packets):
            sent = SentPacket(trio.current_time(), sender, receiver, packet)
            for rule in self._rules:
                if rule.matches(sent):
                    rule.capture._add(sent)
                    if rule.holds or rule.loses or rule.delay_s:
                        faults.setdefault(0 if is_atomic else index, []).append(rule)
        starts = sorted({0, *faults})
        for start, end in zip(starts, [*starts[1:], len(packets)], strict=True):
            rules = dict.fromkeys(faults.get(start, ()))
            for rule in rules:
                if rule.holds:
                    rule.releases.append(outlet.hold())
            if any(rule.loses for rule in rules):
                outlet.break_link()
                return
            part = frame if len(starts) == 1 else _encode(packets[start:end])
            outlet.send(part, sum(rule.delay_s for rule in rules))


def _decode(frame: bytes) -> list[QuorumPacket | Vote]:
    """Return the messages in ``frame``. A link's initial message and the chunks of a snapshot have none."""
    with suppress(PeerProtocolError):
        return [msgspec.structs.replace(it, type=_TYPES.get(it.type, it.type)) for it in decode_packets(frame)]
    with suppress(PeerProtocolError):
        note = decode_notification(frame)
        return [Vote(note.state.name.lower(), note.leader, note.zxid, note.peer_epoch, note.round)]
    return []


def _encode(packets: list[QuorumPacket | Vote]) -> bytes:
    """Encode a part of a frame. It has no votes, because each vote has a frame of its own."""
    return encode_packets([it for it in packets if isinstance(it, QuorumPacket)])
