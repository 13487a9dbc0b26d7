"""The health of a schedule, as ``trioquorum schedules`` judges it."""

import datetime as dt

import pytest

from trioquorum.client.recipes import ScheduledRun, ScheduleStatus
from trioquorum.tools.monitor.schedules import judge

DUE = dt.datetime(2027, 3, 2, 3, tzinfo=dt.UTC)
HOUR = dt.timedelta(hours=1)


def attempt(**fields):
    return ScheduledRun(due=DUE, previous=DUE - HOUR, started=DUE, **fields)


@pytest.mark.parametrize(
    ("fields", "after_s", "expected"),
    [
        ({}, 60, []),
        ({}, 61, ["overdue"]),
        ({"current": attempt()}, 3660, []),
        ({"current": attempt()}, 3661, ["overdue"]),
        ({"current": attempt(), "when": 3600, "zone": None}, 3661, ["overdue"]),
        ({"current": attempt(), "zone": "Mars/Olympus"}, 1, ["unreadable"]),
        ({"current": attempt(error="interrupted")}, 30, ["failed"]),
        ({"current": attempt(error="interrupted")}, 61, ["failed", "overdue"]),
        ({"current": attempt(error="interrupted", ended=DUE)}, 1, ["failed"]),
        ({"current": attempt(error="OSError", ended=DUE + HOUR, attempt=7)}, 3600 + 64 + 60, []),
        ({"current": attempt(error="OSError", ended=DUE + HOUR, attempt=7)}, 3600 + 64 + 61, ["overdue"]),
        ({"last": attempt(error="OSError", ended=DUE)}, 0, ["failed"]),
        ({"last": attempt(error="OSError", ended=DUE), "current": attempt()}, 1, ["failed"]),
        ({"last": attempt(ended=DUE), "failed": 3, "skipped": 9}, 0, []),
        ({}, -7200, []),
        ({}, -7201, ["ahead"]),
    ],
)
def test_problems(fields, after_s, expected):
    status = ScheduleStatus(**{"when": "0 * * * *", "zone": "UTC", "previous": DUE - HOUR, "next_due": DUE} | fields)
    assert [problem for problem, _ in judge(status, DUE + dt.timedelta(seconds=after_s))] == expected
