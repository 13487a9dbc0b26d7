"""Every release reads the stored state of a schedule. Never edit a sample; add one for each new format."""

import datetime as dt
import json
from pathlib import Path

from trioquorum.client.recipes.schedule_state import FORMAT, decode_state, encode_state
from trioquorum.client.recipes.schedule_steps import Clocks, Policy, choose_step
from trioquorum.client.recipes.timetables import Timetable


def read_sample(number):
    return Path(__file__).with_name(f"schedule-format-{number}.json").read_bytes()


def test_current_format_is_written_like_its_sample():
    state = decode_state("/job/schedule", sample := read_sample(FORMAT))
    assert json.loads(encode_state(state._replace(fields={}))) == json.loads(sample)


def test_schedule_continues_from_format_1():
    state, now = decode_state("/job/schedule", read_sample(1)), dt.datetime(2027, 3, 29, 12, tzinfo=dt.UTC)
    policy = Policy(Timetable("0 3 * * *", "Europe/Berlin"), attempts=1, catch_up=False, runner="app-3")
    status = choose_step(state.status, policy, Clocks(now, now, now)).status
    assert state.leader_znode.endswith("__lock__0000000012")
    assert (status.next_due.isoformat(), status.failed, status.skipped) == ("2027-03-30T03:00:00+02:00", 4, 1)
    assert [(run.runner, run.attempt, run.error) for run in status.failures] == [
        ("app-1 pid 7", 2, "OSError, ValueError"),
        ("app-2 pid 7", 1, "interrupted"),
    ]
