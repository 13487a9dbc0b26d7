"""The wire format of the live feed: frames to the page, requests from the page, and recordings.

A WebSocket message to the page is binary: a non-empty msgpack array of frames. Every frame is a map whose ``frame`` key
names its kind, and always has all the fields listed here. Readers must ignore unknown kinds and fields.

Fields named ``zxid`` and ``session`` use all 64 bits: read them as BigInt. A zxid is ``epoch << 32 | counter``; -1
means none. ``wall_ms`` is Unix time in milliseconds on the peer's clock. ``mono_us`` is monotonic time in microseconds
since the peer's admin port started; use it to order one peer's frames and to measure durations. Use ``wall_ms`` to
compare two peers, allowing for clock skew.

The feed never contains znode data.

A recording is the same frames in a file; ``Recorder`` writes one for a simulation. ``admin/event_broadcaster.py``
produces the frames of a live peer.
"""

from collections.abc import Sequence
from typing import Any, BinaryIO, Final, get_args

import msgspec

from trioquorum import events as kinds
from trioquorum.events import Event
from trioquorum.server.metrics.refusals import ActiveRefusal

FEED_VERSION: Final = 1
"""Incremented for changes that an older page would misinterpret."""

ARRAY_16: Final = b"\xdc"
"""The msgpack type byte of an array with a 16-bit length."""

FEED_PROTOCOL: Final = "trioquorum.feed"
"""The WebSocket subprotocol of the feed."""

NO_PEER: Final = -1
"""The peer id that means none or unknown."""


class Frame(msgspec.Struct, frozen=True, kw_only=True, tag_field="frame"):
    """Base class of the frames that a peer sends to a page."""


class MemberInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the current configuration.

    ``role`` is participant or observer; ``group`` is null with majority quorums. Addresses are URLs; ``admin`` is the
    member's admin port according to this peer's configuration file, or null.
    """

    id: int
    role: str
    weight: int
    group: int | None
    quorum: str
    election: str
    client: str | None
    admin: str | None


class LinkInfo(msgspec.Struct, frozen=True, kw_only=True):
    """An established link. ``kind`` is election or quorum; ``address`` is the remote address."""

    kind: str
    peer: int
    address: str


class LearnerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A learner as seen by its leader. ``mode`` is the sync mode (DIFF, TRUNC, SNAP); ``synced`` is true once it is
    done.
    """

    id: int
    observer: bool
    mode: str
    synced: bool


class VoteInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The peer's current vote, or its last vote if no election is in progress."""

    round: int
    leader: int
    zxid: int
    peer_epoch: int


class TaskInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A Trio task and its children: one list per nursery, sorted by name.

    ``left_out`` counts the children omitted because of the size limit.
    """

    name: str
    nurseries: list[list["TaskInfo"]]
    left_out: int = 0


class Snapshot(Frame, frozen=True, tag="snapshot"):
    """The peer's current state. Sent as the first frame of every feed, and in response to ``AskSnapshot``.

    ``feed`` is FEED_VERSION and ``server`` the program version. ``role`` is starting, looking, leading, following,
    observing, standalone or stopped. ``phase`` is election, discovery, synchronization, broadcast, or empty.
    ``serving`` is whether clients are served; ``since_wall_ms`` and ``reason`` are when and why the role began.
    ``leader`` and ``master`` (the peer that replicates to this learner) are NOBODY if there is none. ``epoch`` is the
    established epoch, or the newest known. ``next_seq`` is the sequence number of the next event; events from
    ``oldest_seq`` on can be requested. ``dropped`` counts the frames that this page has missed. ``controls`` is whether
    ``/ensemble`` is served here. ``past`` is whether ``AskPast`` has events of earlier processes.
    """

    feed: int
    server: str
    peer: int
    wall_ms: int
    mono_us: int
    started_wall_ms: int
    role: str
    phase: str
    serving: bool
    since_wall_ms: int
    reason: str
    leader: int
    master: int
    epoch: int
    zxid: int
    round: int
    vote: VoteInfo | None
    members: list[MemberInfo]
    config_version: int
    pending_version: int | None
    links: list[LinkInfo]
    learners: list[LearnerInfo]
    sessions: int
    watches: int
    znodes: int
    data_bytes: int
    tasks: TaskInfo | None
    oldest_seq: int
    next_seq: int
    dropped: int
    controls: bool
    past: bool = False
    refusals: tuple[ActiveRefusal, ...] = ()


class EventFrame(Frame, frozen=True, tag="event"):
    """One event of the peer. ``seq`` increases by one for each retained event, and is -1 for the others.

    ``fact`` is an event of ``trioquorum/events.py`` as a map: ``event`` names its kind, the other keys are its fields.
    Trace events (``proposed``, ``committed``) are not retained, and go only to pages that requested them. Session
    events are recorded only while a page is open.
    """

    seq: int
    wall_ms: int
    mono_us: int
    fact: Any


class Sample(Frame, frozen=True, tag="sample"):
    """Metrics for the last ``period_ms``. Sent about four times a second, less often with many pages.

    ``txns`` is the number of transactions committed in the period. ``commit_ms_p50`` and ``commit_ms_p99`` are the
    proposal-to-commit latency; they are null except on a leader with commits. ``fsync_ms`` is the mean duration of the
    ``fsyncs`` log flushes and ``fsync_ms_last`` that of the last, or null. ``unflushed_txns`` are waiting for the disk;
    ``unapplied_txns`` are logged but not yet committed here. ``loop_lag_ms`` is the worst event loop lag. ``zxid`` is
    the last applied zxid.

    Signs of degradation: ``pending_flush_ms`` is the age of the flush in flight, ``standstill_ms`` the length of
    recurring process pauses, ``unreached`` the unreachable voters, ``slow`` the voters that respond late, and
    ``slow_link_ms`` the delay of the slowest.
    """

    wall_ms: int
    mono_us: int
    period_ms: int
    role: str
    leader: int
    epoch: int
    zxid: int
    txns: int
    commit_ms_p50: float | None
    commit_ms_p99: float | None
    fsyncs: int
    fsync_ms: float | None
    fsync_ms_last: float | None
    unflushed_txns: int
    unapplied_txns: int
    sessions: int
    watches: int
    znodes: int
    data_bytes: int
    loop_lag_ms: float
    pages: int
    pending_flush_ms: int = 0
    standstill_ms: int = 0
    unreached: tuple[int, ...] = ()
    slow: tuple[int, ...] = ()
    slow_link_ms: int = 0
    refusals: tuple[ActiveRefusal, ...] = ()
    """Why the peer refuses to vote, lead, follow, write or admit clients now, each with its remedy."""


class HistoryFrame(Frame, frozen=True, tag="history"):
    """Part of the response to ``AskHistory``: retained ``event`` and ``sample`` frames, each list oldest first.

    ``last`` marks the end of the response. ``complete`` is false if some requested events were already evicted.
    """

    events: list[Any]
    samples: list[Any]
    complete: bool
    last: bool


class Past(Frame, frozen=True, tag="past"):
    """Part of the response to ``AskPast``: unnumbered ``event`` frames of earlier processes of ``peer``, oldest first.

    ``last`` marks the end. ``/ensemble`` sends these unsolicited on behalf of peers that have exited.
    """

    peer: int
    events: list[Any]
    last: bool


class Tasks(Frame, frozen=True, tag="tasks"):
    """The response to ``AskTasks``: the current nursery tree."""

    wall_ms: int
    mono_us: int
    tasks: TaskInfo


class Dropped(Frame, frozen=True, tag="dropped"):
    """The page was too slow: ``frames`` were dropped before this one, and ``total`` since the feed opened."""

    frames: int
    total: int


class Problem(Frame, frozen=True, tag="problem"):
    """An error response to a request. The feed stays open."""

    what: str
    reason: str


class PeerProcess(msgspec.Struct, frozen=True, kw_only=True):
    """A peer of a local ensemble. ``state`` is running, paused or ended; ``code`` is the exit code, if known.

    ``since_wall_ms`` is when the state began, or 0 if unknown.
    """

    id: int
    state: str
    code: int | None
    admin: str
    since_wall_ms: int = 0


class EnsembleState(Frame, frozen=True, tag="ensemble"):
    """The supervisor's view of the peers. Sent as the first frame of ``/ensemble``, and after every change.

    ``groups`` are the sides of the current partition, or empty. ``parted_wall_ms`` is when ``groups`` last changed, or
    0 if unknown.
    """

    peers: list[PeerProcess]
    groups: list[list[int]]
    parted_wall_ms: int = 0


class ClientInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A connected client. ``paths`` are its ephemeral znodes, unless there are too many to list."""

    session: int
    address: str
    timeout_ms: int
    requests: int
    ephemerals: int
    paths: list[str]
    identities: list[str] = []
    watches: int | None = None


class Clients(Frame, frozen=True, tag="clients"):
    """The response to ``AskClients``: the connected clients that match its search.

    ``left_out`` counts all other clients. Of those, ``unmatched`` do not match, and the rest exceed the size limit.
    """

    clients: list[ClientInfo]
    left_out: int
    unmatched: int = 0


AnyFrame = Clients | Snapshot | EventFrame | Sample | HistoryFrame | Past | Tasks | Dropped | Problem | EnsembleState


class Ask(msgspec.Struct, frozen=True, kw_only=True, tag_field="ask"):
    """Base class of the requests that a page sends: one msgpack map per message, whose ``ask`` key names its kind.

    Unknown fields are ignored, because the page may be newer than the peer.
    """


class AskHistory(Ask, frozen=True, tag="history"):
    """Request the retained events from ``since_seq`` on, and recent samples. Answered by ``history`` frames."""

    since_seq: int = 0


class AskPast(Ask, frozen=True, tag="past"):
    """Request the election events from before the peer's restart. Answered by ``Past`` frames."""


class AskTasks(Ask, frozen=True, tag="tasks"):
    """Request the current nursery tree. Answered by ``Tasks``."""


class AskClients(Ask, frozen=True, tag="clients"):
    """Request the connected clients. Answered by ``Clients``, or by ``Problem`` if the page may not list them.

    ``search`` selects the clients whose session id, address, identities or listed paths contain it, ignoring case.
    """

    search: str = ""


class AskSnapshot(Ask, frozen=True, tag="snapshot"):
    """Request the peer's current state. Answered by ``Snapshot``."""


class AskTrace(Ask, frozen=True, tag="trace"):
    """Turn per-batch transaction events (``proposed``, ``committed``) on or off.

    Only a few pages may trace at a time; any further page gets a ``Problem`` and may retry later.
    """

    on: bool


AnyRequest = AskClients | AskHistory | AskPast | AskTasks | AskSnapshot | AskTrace


EVENT_KINDS: Final[tuple[type[Event], ...]] = tuple(
    kind
    for kind in vars(kinds).values()
    if isinstance(kind, type) and issubclass(kind, Event) and kind not in (Event, kinds.Refusal) and kind.for_pages
)
"""The event types that may be sent on the feed."""

_TAGS: Final = {kind.__struct_config__.tag: kind for kind in EVENT_KINDS}
_encoder: Final = msgspec.msgpack.Encoder()
_REQUEST_TAGS: Final = frozenset(kind.__struct_config__.tag for kind in get_args(AnyRequest))
WHAT_CHARS_MAX: Final = 64
_request_decoder: Final[msgspec.msgpack.Decoder[AnyRequest]] = msgspec.msgpack.Decoder(AnyRequest)

encode: Final = _encoder.encode
"""Encode a frame, request, control command or recorded object as msgpack."""


def pack_frames(frames: Sequence[bytes]) -> bytes:
    """Combine at most 65535 encoded frames into one message."""
    return ARRAY_16 + len(frames).to_bytes(2, "big") + b"".join(frames)


def decode_frames(message: bytes) -> list[AnyFrame]:
    """Decode the frames of a message, skipping unknown kinds.

    Raises:
        msgspec.DecodeError: the message is malformed.
    """
    found = (convert_frame(each) for each in msgspec.msgpack.decode(message, type=list[Any]))
    return [frame for frame in found if frame is not None]


def convert_frame(found: Any) -> AnyFrame | None:
    """Convert a decoded map to a frame; ``None`` if its kind is unknown."""
    try:
        frame: AnyFrame = msgspec.convert(found, AnyFrame)
    except msgspec.ValidationError:
        return None
    return frame


def decode_request(data: bytes) -> AnyRequest | Problem:
    """Decode a request from a page. For an unknown kind of request, return the ``Problem`` to send back.

    Raises:
        msgspec.DecodeError: the request is malformed.
    """
    try:
        return _request_decoder.decode(data)
    except msgspec.ValidationError:
        said = msgspec.msgpack.decode(data)
        what = said.get("ask") if isinstance(said, dict) else None
        if not isinstance(what, str) or what in _REQUEST_TAGS:
            raise
        return Problem(what=what[:WHAT_CHARS_MAX], reason="this peer does not support this request")


def convert_event(fact: Any) -> Event | None:
    """Convert the ``fact`` of an ``EventFrame`` to an event; ``None`` if its kind is unknown."""
    kind = _TAGS.get(fact.get("event")) if isinstance(fact, dict) else None
    if kind is None:
        return None
    try:
        return msgspec.convert(fact, kind)
    except msgspec.ValidationError:
        return None


# Recordings

RECORDING_VERSION: Final = 1
EVENTS_MAX: Final = 2_000_000
"""The maximum number of events in a recording; later ones are dropped and counted."""

US_PER_S: Final = 1_000_000
MS_PER_S: Final = 1000


class RecordingHead(msgspec.Struct, frozen=True, kw_only=True):
    """The header of a recording, which is a file of concatenated msgpack objects.

    It is followed by ``RecordedFrame`` objects in time order, starting with each peer's ``Snapshot`` if there is one.
    ``kind`` is live or simulation. In a simulation, time is virtual and starts at 0, and faults belong to peer 0.
    """

    recording: int
    kind: str
    title: str
    members: list[MemberInfo]


class RecordedFrame(msgspec.Struct, frozen=True, array_like=True):
    """One frame of a recording, ``[peer, frame]``."""

    peer: int
    frame: Any


class Recorder:
    """Writes a recording of a simulation, including transaction batches. Pass each event to ``add``.

    Time is virtual: ``wall_ms`` and every peer's ``mono_us`` start at 0.
    """

    def __init__(self, file: BinaryIO, title: str, members: list[MemberInfo]) -> None:
        self.left_out = 0
        """The number of events dropped because the recording was full."""
        self._file = file
        self._count = 0
        head = RecordingHead(recording=RECORDING_VERSION, kind="simulation", title=title, members=members)
        file.write(encode(head))

    def add(self, time_s: float, peer: int, event: Event) -> None:
        """Record an event of ``peer``; 0 means that it belongs to no peer."""
        if self._count >= EVENTS_MAX:
            self.left_out += 1
            return
        frame = EventFrame(seq=self._count, wall_ms=int(time_s * MS_PER_S), mono_us=int(time_s * US_PER_S), fact=event)
        self._count += 1
        self._file.write(encode(RecordedFrame(peer, frame)))
