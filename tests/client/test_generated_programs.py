"""Generated asyncio programs stop within a session timeout of the loss, unless the manual says "yours to stop"."""

import sys

import pytest

from tests.client.programs import STEP_S, TIMEOUT_S, Program, execute, generate
from tests.kit.samples import sample
from tests.project.docs.pages import read_asyncio_table
from trioquorum.client import SessionExpiredError

BATCH_SIZE = 100
BOUND_S = TIMEOUT_S + 2 * STEP_S
"""One cleanup and one back-off, which are not interrupted, can delay the session timeout."""
WAIT_FOR_ROW = "on Python 3.11, code inside `wait_for` that misses the first cancellation"


def is_hidden_by_wait_for(program, level):
    return sys.version_info < (3, 12) and any("wait_for" in each for each in program.constructs[:level])


def check(program):
    execution = execute(program)
    assert execution.loop_errors == [], program
    if execution.survivors and is_hidden_by_wait_for(program, min(execution.survivors)):
        assert read_asyncio_table()[WAIT_FOR_ROW] == "yours to stop"
    else:
        assert execution.overrun_s <= BOUND_S, program
        assert execution.has_exited, program
        assert isinstance(execution.error, SessionExpiredError), program
    return execution


@pytest.mark.parametrize("batch", sample(range(30), quick=1, long=5))
def test_generated_programs_stop(batch):
    for seed in range(batch * BATCH_SIZE, (batch + 1) * BATCH_SIZE):
        check(generate(seed))


@pytest.mark.parametrize("backs_off", [False, True])
@pytest.mark.parametrize("outer", ["task", "gather", "group", "anyio_group"])
def test_a_retried_batch_stops_at_once(outer, backs_off):
    roles = {"looper": 1, "catcher": 1, "reader": 2, "computer": 2}
    assert check(Program((outer, "gather"), **roles, backs_off=backs_off, sibling="checks")).overrun_s == 0


@pytest.mark.parametrize("outer", ["plain", "task", "gather", "wait_for"])
def test_a_cancellation_that_an_error_has_replaced_is_sent_after_the_handler(outer):
    program = Program((outer, "gather"), looper=1, catcher=1, reader=2, computer=2, backs_off=True)
    assert check(program).overrun_s <= STEP_S


def test_a_step_in_wait_for_that_reads_the_handle_stops():
    check(Program(("gather", "wait_for"), looper=1, reader=2, reads_with="lost", computer=2))


def test_a_consumer_in_a_failing_group_stops():
    check(Program(("group",), looper=1, reader=1, computer=1, sibling="consumes"))
