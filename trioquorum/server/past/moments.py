"""Parses a point in history as people type or paste it: a zxid, an age, or a date and time.

Text with more than one plausible meaning is refused, never guessed: ``05/04/2026``, ``2 months``, ``CST``, or an hour
that a change to summer time skips or repeats. No text is ignored: a second zone or time must agree with the first.
"""

import re
import time
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from trioquorum.errors import ConfigError
from trioquorum.wire.zxid import hexadecimal, zxid_epoch

ZXID_MAX: Final = (1 << 63) - 1

_UNIT_NAMES: Final = {
    1: "ms msec millisecond",
    1000: "s sec second",
    60_000: "m min minute",
    3_600_000: "h hr hour",
    86_400_000: "d day",
    604_800_000: "w wk week",
}
_UNITS_MS: Final = {name: ms for ms, names in _UNIT_NAMES.items() for name in names.split()}
_DURATION: Final = re.compile(r"(\d{1,15}(?:\.\d+)?)\s*([a-z]+)\s*", re.IGNORECASE | re.ASCII)

_UNIX_SECONDS: Final = range(10**9, 1 << 32)
"""From 2001 to 2106. No ensemble has such a zxid, and a standalone server only after a billion transactions."""
_UNIX_MS: Final = range(10**12, 1000 << 32)

_ZONES: Final = {
    "WET": (0, "Europe/Lisbon"), "WEST": (1, "Europe/Lisbon"), "CET": (1, "Europe/Berlin"),
    "CEST": (2, "Europe/Berlin"), "EET": (2, "Europe/Athens"), "EEST": (3, "Europe/Athens"),
    "MSK": (3, "Europe/Moscow"), "EST": (-5, "America/New_York"), "EDT": (-4, "America/New_York"),
    "MST": (-7, "America/Denver"), "MDT": (-6, "America/Denver"), "PST": (-8, "America/Los_Angeles"),
    "PDT": (-7, "America/Los_Angeles"), "HKT": (8, "Asia/Hong_Kong"), "SGT": (8, "Asia/Singapore"),
    "JST": (9, "Asia/Tokyo"), "KST": (9, "Asia/Seoul"), "AEST": (10, "Australia/Sydney"),
    "AEDT": (11, "Australia/Sydney"), "NZST": (12, "Pacific/Auckland"), "NZDT": (13, "Pacific/Auckland"),
}  # fmt: skip
"""Unambiguous abbreviations: the offset in hours, and a place whose calendar says when the abbreviation applies."""

_MONTHS: Final = (
    "january", "february", "march", "april", "may", "june", "july", "august", "september", "october", "november",
    "december",
)  # fmt: skip
_WEEKDAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_CLOCK: Final = re.compile(
    r"(?<![\d:+-])T?(\d\d?):(\d\d)(?::(\d\d)(?:[.,](\d{1,9}))?)?(?![\d:])(?:\s*([ap])m\b)?", re.IGNORECASE | re.ASCII
)
_NUMERIC_DATE: Final = re.compile(r"(\d{4})[-/](\d\d?)[-/](\d\d?)(?:T(?=\d))?", re.ASCII)
_OFFSET: Final = re.compile(r"(?:UTC|GMT)?([+-])(\d\d?)(?::?([0-5]\d))?", re.ASCII)
_TEXT_CHARS_MAX: Final = 200


class Moment(msgspec.Struct, frozen=True, kw_only=True):
    """A point in history: the state after ``zxid``, or, if that is None, at ``time_ms``.

    ``relative`` marks a time that was given as an age. ``assumed_utc`` marks one that named no time zone.
    """

    zxid: int | None = None
    time_ms: int = 0
    relative: bool = False
    assumed_utc: bool = False


def parse_moment(text: str, now_ms: int, epoch: int = 0) -> Moment:
    """Parse ``text``. ``epoch`` is the ensemble's newest epoch, which tells a decimal zxid from a Unix time.

    Raises:
        ConfigError: the text is invalid or ambiguous.
    """
    text = text.strip()
    try:
        if len(text) <= _TEXT_CHARS_MAX:
            return _parse_number(text, epoch) or _parse_age(text, now_ms) or _parse_time(text, now_ms)
    except ValueError, OverflowError, OSError:
        pass
    raise ConfigError(
        f"{text[:_TEXT_CHARS_MAX]!r} is not a valid time; expected a zxid (0x100000001), a time like "
        "'2026-05-04 13:20 UTC' or 'yesterday 14:00 CET', or '10m ago'"
    )


def parse_zxid(text: str) -> int:
    """Parse a zxid in hexadecimal with ``0x``, or in decimal.

    Raises:
        ConfigError: the text is anything else.
    """
    if re.fullmatch(r"0[xX][0-9a-fA-F]{1,32}|0|[1-9][0-9]{0,18}", text.strip()) and int(text, 0) <= ZXID_MAX:
        return int(text, 0)
    raise ConfigError(f"{text[:_TEXT_CHARS_MAX]!r} is not a zxid; expected a value like 0x100000001")


def format_time(time_ms: int | None, *, local: bool = False) -> str:
    """Format a time in UTC, to the millisecond. With ``local``, add this machine's time if its zone differs."""
    if not time_ms:
        return "an unknown time"
    try:
        utc = datetime.fromtimestamp(time_ms // 1000, UTC)
        here = utc.astimezone()
    except OverflowError, ValueError, OSError:
        return f"{time_ms} ms"
    text = f"{utc:%Y-%m-%d %H:%M:%S}.{time_ms % 1000:03d} UTC"
    return f"{text} ({here:%Y-%m-%d %H:%M:%S %Z})" if local and here.utcoffset() else text


def local_offset(time_ms: int) -> timedelta:
    """Return this machine's offset from UTC at ``time_ms``."""
    return datetime.fromtimestamp(time_ms // 1000, UTC).astimezone().utcoffset() or timedelta()


def _parse_number(text: str, epoch: int) -> Moment | None:
    """Parse a zxid or a Unix time; return None for other text."""
    if re.fullmatch(r"0x[0-9a-f]+", text, re.IGNORECASE) and int(text, 16) <= ZXID_MAX:
        return Moment(zxid=int(text, 16))
    found = re.fullmatch(r"(@?)(\d+)(?:\.(\d+))?", text, re.ASCII)
    if found is None:
        return None
    number = int(found[2])
    if found[1] or number in _UNIX_SECONDS:
        time_ms = number * 1000 + _milliseconds(found[3])
        datetime.fromtimestamp(time_ms // 1000, UTC)  # raises if out of range
        return Moment(time_ms=time_ms)
    if found[3] or number > ZXID_MAX or (text.startswith("0") and number):
        raise ValueError(text)
    if number in _UNIX_MS:
        if zxid_epoch(number) > epoch:
            return Moment(time_ms=number)
        raise ConfigError(f"{text} may be a zxid or a time; use {hexadecimal(number)} or @{number / 1000:.3f}")
    if re.fullmatch(r"20\d\d(0[1-9]|1[0-2])[0-3]\d", text):
        raise ConfigError(
            f"{text} may be a zxid or a date; use {hexadecimal(number)} or {text[:4]}-{text[4:6]}-{text[6:]}"
        )
    return Moment(zxid=number)


def _milliseconds(fraction: str | None) -> int:
    return int((fraction or "").ljust(3, "0")[:3])


def _parse_age(text: str, now_ms: int) -> Moment | None:
    """Parse ``now``, ``2h`` or ``1 hour 30 minutes ago``; return None for other text."""
    if text.lower() == "now":
        return Moment(time_ms=now_ms, relative=True)
    rest = re.sub(r"\s*ago$", "", text, flags=re.IGNORECASE)
    parts = _DURATION.findall(rest)
    if not parts or _DURATION.sub("", rest):
        return None
    age_ms = 0.0
    for number, unit in parts:
        size = _UNITS_MS.get(unit.lower()) or _UNITS_MS.get(unit.lower().removesuffix("s"))
        if size is None or unit == "M":  # months in some tools, minutes in others
            return None
        age_ms += float(number) * size
    return Moment(time_ms=max(1, now_ms - int(age_ms)), relative=True)


def _parse_time(text: str, now_ms: int) -> Moment:
    """Parse a date, a time of day and a zone, in any order.

    Raises:
        ValueError: the text is invalid.
        ConfigError: it is ambiguous.
    """
    if parts := re.fullmatch(r"(.*?)\s*\(([^()]*)\)", text):
        return _parse_with_remark(parts[1], parts[2].strip(), now_ms)
    rest = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    if re.fullmatch(r"\d{8}T\d{4,6}\S*|\d{4}-\d\d-\d\d[T ]\d\d(\d\d){0,2}Z?", rest):  # ISO 8601 without colons
        rest = datetime.fromisoformat(rest).isoformat()
    numeric = _NUMERIC_DATE.search(rest)
    rest = _NUMERIC_DATE.sub(" ", rest, count=1)
    clock = _CLOCK.search(rest)
    words = _CLOCK.sub(" ", rest, count=1).replace(",", " ").split()
    names = [word for word in words if _is_zone(word)]
    words = [word.lower() for word in words if word not in names and word.lower() != "at"]
    second = names.pop() if len(names) == 2 and _OFFSET.fullmatch(names[0].upper()) else ""  # Go prints "+0200 CEST"
    if len(names) > 1 or (clock is None and numeric is None):
        raise ValueError(text)
    name = names[0] if names else "UTC"
    zone = _zone(name)
    today = datetime.fromtimestamp(now_ms // 1000, UTC).astimezone(zone).date()
    day = _date(words, None if numeric is None else date(*map(int, numeric.groups())), today)
    wall = datetime(day.year, day.month, day.day, *_hour_minute_second(clock))  # noqa: DTZ001  (zoned below)
    time_ms = _timestamp(wall, zone, name) * 1000 + _milliseconds(None if clock is None else clock[4])
    if second:
        _require_same_offset(name, second, wall, time_ms)
    return Moment(time_ms=time_ms, assumed_utc=not names)


def _parse_with_remark(text: str, remark: str, now_ms: int) -> Moment:
    """Parse a time that is followed by a ``remark`` in parentheses: its zone, or the same time in another zone."""
    if _is_zone(remark):
        return _parse_time(f"{text} {remark}", now_ms)
    moment = _parse_time(text, now_ms)
    if re.search(r" GMT[+-]\d{4}$", text) and re.fullmatch(r"[A-Za-z][A-Za-z .&'-]* Time", remark):
        return moment  # JavaScript names the zone of its offset.
    other = _parse_time(remark, now_ms)
    if moment.assumed_utc or other.assumed_utc or moment.time_ms // 1000 != other.time_ms // 1000:
        raise ConfigError(f"{text!r} and {remark!r} are not known to be the same time; specify only one, with its zone")
    return moment


def _require_same_offset(offset: str, name: str, wall: datetime, time_ms: int) -> None:
    """Check that ``wall`` is ``time_ms`` in the zone ``name`` too. An ambiguous abbreviation cannot contradict that."""
    upper = name.upper()
    if upper.isalpha() and upper not in (*_ZONES, "UTC", "GMT", "Z", "LOCAL"):
        if name != upper:
            raise ValueError(name)
    elif datetime.fromtimestamp(time_ms // 1000, UTC).astimezone(_zone(name)).replace(tzinfo=None) != wall:
        raise ConfigError(f"the time zones {offset} and {name} differ at that time; specify only one")


def _hour_minute_second(clock: re.Match[str] | None) -> tuple[int, int, int]:
    if clock is None:
        return 0, 0, 0
    hour = int(clock[1])
    if clock[5]:
        if not 1 <= hour <= 12:
            raise ValueError(clock[0])
        hour = hour % 12 + (12 if clock[5].lower() == "p" else 0)
    return hour, int(clock[2]), int(clock[3] or 0)


def _index(word: str, names: tuple[str, ...]) -> int | None:
    """Return the index of the month or weekday that ``word`` names or abbreviates."""
    return next((at for at, name in enumerate(names) if len(word) >= 3 and name.startswith(word.lower())), None)


def _date(words: list[str], numeric: date | None, today: date) -> date:
    """Return the date that ``numeric`` or the remaining ``words`` name; raise ``ValueError`` if they name none."""
    weekdays = [at for word in words if (at := _index(word, _WEEKDAYS)) is not None]
    words = [word for word in words if _index(word, _WEEKDAYS) is None]
    if not words and (numeric is not None or not weekdays):
        day = numeric or today
    elif numeric is not None:
        raise ValueError(words)
    elif words in (["today"], ["yesterday"]):
        day = today - timedelta(days=words == ["yesterday"])
    else:
        (month,) = [at for word in words if (at := _index(word, _MONTHS)) is not None]
        numbers = sorted((word for word in words if _index(word, _MONTHS) is None), key=len)
        if not re.fullmatch(r"\d\d?( \d{4})?", " ".join(numbers), re.ASCII):
            raise ValueError(words)
        day = date(int(numbers[1]) if numbers[1:] else today.year, month + 1, int(numbers[0]))
    if weekdays not in ([], [day.weekday()]):
        raise ConfigError(f"{day} is a {_WEEKDAYS[day.weekday()].title()}; correct the date or the weekday")
    return day


def _is_zone(word: str) -> bool:
    if _index(word, _MONTHS) is not None or _index(word, _WEEKDAYS) is not None:
        return False
    return bool(
        _OFFSET.fullmatch(word.upper()) or re.fullmatch(r"(?i)z|utc|local|[a-z]{2,4}t|msk|[a-z]+/[\w/+-]+", word)
    )


def _zone(name: str) -> tzinfo | None:
    """Return the time zone called ``name``, or None for this machine's zone."""
    upper = name.upper()
    if upper in ("UTC", "GMT", "Z"):
        return UTC
    if upper == "LOCAL" or upper in time.tzname:
        return None
    if offset := _OFFSET.fullmatch(upper):
        ahead = int(f"{offset[1]}1") * timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0))
        if not timedelta(hours=-12) <= ahead <= timedelta(hours=14):  # such as the end of "13:20-14:00"
            raise ValueError(name)
        return timezone(ahead)
    if upper in _ZONES:
        return timezone(timedelta(hours=_ZONES[upper][0]))
    if "/" in name and (place := _load_zone(name)) is not None:
        return place
    raise ConfigError(f"the time zone {name!r} is unknown or ambiguous; use an offset like +02:00")


def _load_zone(name: str) -> ZoneInfo | None:
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        return None


def _timestamp(wall: datetime, zone: tzinfo | None, name: str) -> int:
    """Return the Unix time of ``wall`` in ``zone``, which the user called ``name``.

    Raises:
        ConfigError: summer time makes it ambiguous, or contradicts the abbreviation.
    """
    upper = name.upper()
    found = {int(wall.replace(tzinfo=zone, fold=fold).timestamp()) for fold in (0, 1)}
    if zone is None and upper != "LOCAL":
        found = {each for each in found if time.localtime(each).tm_zone == upper}
    elif upper in _ZONES and (place := _load_zone(_ZONES[upper][1])) is not None:
        found &= {int(wall.replace(tzinfo=place, fold=fold).timestamp()) for fold in (0, 1)}
    if len(found) != 1:
        raise ConfigError(f"{wall} {name} is ambiguous because of daylight saving time; use an offset like +02:00")
    return found.pop()
