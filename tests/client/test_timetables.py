"""The due times of cron expressions and intervals, against a model of cron that looks at the clock every minute."""

import datetime as dt
from functools import cache
from random import Random
from zoneinfo import ZoneInfo

import pytest

from tests.kit.samples import sample
from trioquorum.client.recipes.timetables import SKIPS_MAX, Timetable

BERLIN = "Europe/Berlin"
ZONES = (
    BERLIN,
    "Australia/Lord_Howe",  # The clocks change by half an hour.
    "America/Santiago",  # Midnight is skipped.
    "America/Havana",  # Midnight is repeated.
    "America/New_York",
    "Antarctica/Troll",  # The clocks change by two hours.
    "Asia/Kathmandu",
    "Africa/Casablanca",
    "UTC",
)
YEAR = dt.datetime(2025, 1, 1, tzinfo=dt.UTC), dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
TICK = dt.timedelta(minutes=15)
"""The model's step. All drawn minutes and all the zones' offsets are multiples of it."""

MINUTES = {"0": {0}, "30": {30}, "15,45": {15, 45}, "*/30": {0, 30}, "*/45": {0, 45}}
HOURS = {"*": range(24), "*/2": range(0, 24, 2), "0": {0}, "1": {1}, "2": {2}, "3": {3}, "0-3": range(4), "23": {23}}
DAYS = {"*": range(32), "1-7": range(8), "*/2": range(1, 32, 2), "25-31": range(25, 32)}
MONTHS = {"*": range(13), "3,4,9-11": {3, 4, 9, 10, 11}}
WEEKDAYS = {"*": range(8), "0": {7}, "sat,sun": {6, 7}, "1-5": range(6)}
FIELDS = (MINUTES, HOURS, DAYS, MONTHS, WEEKDAYS)


@cache
def read_clock(zone):
    """Return each tick of the year, the time that a local clock shows, and the times that it first reaches or skips."""
    ticks, moment = [], YEAR[0]
    reached = moment.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
    while (moment := moment + TICK) <= YEAR[1]:
        shown, new = moment.astimezone(ZoneInfo(zone)).replace(tzinfo=None), []
        while reached < shown:
            new.append(reached := reached + TICK)
        ticks.append((moment, shown, new))
    return ticks


def model_due_times(fields, zone):
    minutes, hours, days, months, weekdays = (table[field] for table, field in zip(FIELDS, fields, strict=True))
    combine_days = all if fields[2].startswith("*") or fields[4].startswith("*") else any
    is_fixed = not (fields[0].startswith("*") or fields[1].startswith("*"))

    def matches(time):
        is_time = time.minute in minutes and time.hour in hours and time.month in months
        return is_time and combine_days((time.day in days, time.isoweekday() in weekdays))

    return [
        moment for moment, shown, new in read_clock(zone) if (any(map(matches, new)) if is_fixed else matches(shown))
    ]


@pytest.mark.parametrize(
    ("zone", "count"),
    sample([(zone, count) for count in (5, 100) for zone in ZONES], long=[(zone, 5) for zone in ZONES[:4]]),
)
def test_due_times_of_a_year_match_the_model(zone, count):
    random = Random(zone)
    drawn = [[random.choice(list(table)) for table in FIELDS] for _ in range(count)]
    for fields in [["30", "2", *"***"], ["*/30", "0-3", *"***"], *drawn]:
        timetable, expected = Timetable(" ".join(fields), zone), model_due_times(fields, zone)
        for previous, due in zip([YEAR[0], *expected], expected, strict=False):
            moment = previous + random.choice((0, random.random())) * (due - previous)
            found = timetable.after(moment)
            assert (found, found.utcoffset()) == (due, due.astimezone(ZoneInfo(zone)).utcoffset()), (fields, moment)
        assert timetable.after(expected[-1]) > YEAR[1], fields
        skipped = min(len(expected) - 1, SKIPS_MAX)
        assert timetable.skip(expected[0], YEAR[1]) == (expected[skipped], skipped), fields


def due_times(when, start, count, zone=BERLIN):
    moment, timetable = dt.datetime.fromisoformat(start), Timetable(when, zone)
    return [f"{(moment := timetable.after(moment)):%d %H:%M%z}" for _ in range(count)]


def test_daylight_saving():
    assert due_times("30 2 * * *", "2027-03-27T12:00Z", 2) == ["28 03:00+0200", "29 02:30+0200"]
    assert due_times("30 2 * * *", "2027-10-30T12:00Z", 2) == ["31 02:30+0200", "01 02:30+0100"]
    assert due_times("30 2 * * *", "2027-10-31T02:10+01:00", 1) == ["01 02:30+0100"]
    assert due_times("@hourly", "2027-10-31T01:30+02:00", 3) == ["31 02:00+0200", "31 02:00+0100", "31 03:00+0100"]


def test_intervals_count_from_1970():
    assert due_times(5400, "2027-03-27T12:00+01:00", 2, None) == ["27 12:00+0000", "27 13:30+0000"]


def test_nicknames_and_spacing_do_not_make_another_version():
    assert {Timetable(when, "UTC").when for when in ("@daily", " @midnight", "0  0 * *\t*")} == {"0 0 * * *"}
