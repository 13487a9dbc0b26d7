"""The stored state of a schedule, and its JSON format, which the docstring of ``ScheduleStatus`` specifies. Pure.

Decoding evaluates neither the cron expression nor the time zone, so that every release and machine can read the state.
"""

import datetime as dt
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import msgspec

STATE_ZNODE: Final = "schedule"
FORMAT: Final = 1
INTERRUPTED: Final = "interrupted"

_YEARS: Final = range(1970, 9000)
"""The years of valid times. Arithmetic on much earlier or later ones can overflow."""


class ScheduledRun(msgspec.Struct, frozen=True, kw_only=True):
    """One attempt at a due time of a ``Schedule``. To test a job, pass it ``ScheduledRun(due=..., previous=...)``.

    All times are the ensemble's. They have the fixed UTC offset of the schedule's zone at that moment, so the two
    passes of a repeated hour differ.
    """

    due: dt.datetime
    """The due time, which is the same in every attempt. Use it as an idempotency key."""
    previous: dt.datetime
    """The due time of the previous run, even a failed one, or else the time at which the schedule first started. The
    periods from ``previous`` to ``due`` have no gaps and do not overlap."""
    attempt: int = 1
    """The number of this attempt, starting at 1."""
    runner: str = ""
    """The ``identifier`` of the instance that started the attempt."""
    started: dt.datetime | None = None
    """When the attempt started."""
    ended: dt.datetime | None = None
    """When the result was recorded, or None before that."""
    error: str | None = None
    """None, the type names of the job's exceptions, or ``"interrupted"`` if the job may have done all, part or none
    of its work. An exception's message can contain secrets, so it is only logged."""


class ScheduleStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a ``Schedule``.

    It is stored in the znode ``PATH/schedule`` as a JSON object, with times in RFC 3339 format. The object has the
    fields below, ``"format": 1``, and ``leader_znode``, which is the name of its last writer's election znode. A later
    release may add top-level keys, which this release preserves. It does not change a state of another format.
    """

    when: str | float
    """The cron expression, or the interval in seconds."""
    zone: str | None = None
    """The time zone of the cron expression."""
    superseded: dt.datetime | None = None
    """When a leader with another timetable was elected, as long as this timetable still has runs from before then."""
    next_due: dt.datetime
    """The earliest due time that has no final result yet. It advances when its run has ended."""
    previous: dt.datetime
    """The start of the period that ends at ``next_due``."""
    current: ScheduledRun | None = None
    """The running attempt. If it has an ``error``, it has failed, and a retry or its final record is pending."""
    last: ScheduledRun | None = None
    """The last attempt of the latest run that has a final result."""
    failures: list[ScheduledRun] = []
    """The last attempts of the latest 20 failed runs, oldest first."""
    failed: int = 0
    """The number of due times whose attempts have all failed."""
    skipped: int = 0
    """The number of due times that had no run of their own, because a later run covered their periods."""


class StoredState(NamedTuple):
    """The decoded data of a state znode. ``fields`` has all top-level keys, including those of later releases."""

    status: ScheduleStatus
    leader_znode: str
    fields: Mapping[str, msgspec.Raw]

    @property
    def is_running(self) -> bool:
        """True if an attempt has started, and has no recorded result."""
        return self.status.current is not None and self.status.current.ended is None


class UnreadableState(ValueError):
    """The data of a state znode is invalid, or has another format."""


def encode_state(state: StoredState) -> bytes:
    """Return the data of a state znode."""
    known = msgspec.structs.asdict(state.status) | {"leader_znode": state.leader_znode}
    return msgspec.json.encode({"format": FORMAT, **state.fields, **known})


def decode_state(znode: str, data: bytes | None) -> StoredState:
    """Decode the ``data`` of the state znode at the path ``znode``.

    Raises:
        UnreadableState: the message names the problem and its remedy.
    """
    try:
        fields = msgspec.json.decode(data or b"", type=dict[str, msgspec.Raw])
        if "format" not in fields:
            raise ValueError('the key "format" is missing')
        if (number := msgspec.json.decode(fields["format"], type=int)) == FORMAT:
            status = msgspec.json.decode(data or b"", type=ScheduleStatus)
            _check_times(status)
            return StoredState(status, msgspec.json.decode(fields.get("leader_znode", b'""'), type=str), fields)
        problem = f"has format {number}, but this release reads only format {FORMAT}; upgrade trioquorum"
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        problem = f"is not the state of a schedule: {error}; correct it, or delete it to restart the schedule"
    raise UnreadableState(f"{znode} {problem}")


def _check_times(status: ScheduleStatus) -> None:
    for time in _list_times(status):
        if time.tzinfo is None:
            raise ValueError(f"the time {time} has no UTC offset, such as Z or +01:00")
        if time.year not in _YEARS:
            raise ValueError(f"the time {time} is not between the years {_YEARS[0]} and {_YEARS[-1]}")
    if status.next_due <= status.previous:
        raise ValueError("next_due is not later than previous")


def _list_times(status: ScheduleStatus) -> Iterator[dt.datetime]:
    yield from filter(None, (status.superseded, status.next_due, status.previous))
    for run in filter(None, (status.current, status.last, *status.failures)):
        yield from filter(None, (run.due, run.previous, run.started, run.ended))
