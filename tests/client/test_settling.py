"""The decision for each call of a broken connection, as a table and over all short pipelines."""

from itertools import product

import pytest

from trioquorum.client.settling import RESENDS_MAX, Failure, HeldCall, Step, settle
from trioquorum.wire.outcomes import Verdict

RETURN, RESEND, OLDEST = Step.RETURN, Step.RESEND, Step.RESEND_AS_OLDEST

EXECUTED = HeldCall(True, Verdict.EXECUTED)
UNSENT = HeldCall(True, Verdict.NEVER_EXECUTED)
UNKNOWN = HeldCall(True, Verdict.UNSUPPORTED)
READ = HeldCall(False, Verdict.NEVER_EXECUTED)
THREAD_READ = READ._replace(is_ordered=False)
RECOVERED_READ = HeldCall(False, Verdict.EXECUTED)

TABLE = {
    "nothing": ([], []),
    "executed": ([EXECUTED], [RETURN]),
    "executed-although-cancelled": ([EXECUTED._replace(obstacle=Failure.ABANDONED)], [RETURN]),
    "executed-at-last": ([EXECUTED._replace(resends=RESENDS_MAX), UNSENT], [RETURN, OLDEST]),
    "never-executed": ([UNSENT, READ, UNSENT], [OLDEST, RESEND, RESEND]),
    "executed-prefix": ([EXECUTED, READ, UNSENT], [RETURN, OLDEST, RESEND]),
    "unknown": ([UNKNOWN, READ], [Failure.UNSUPPORTED, OLDEST]),
    "verdict-of-a-later-release": ([HeldCall(True, 99)], [Failure.UNSUPPORTED]),
    "not-retracted": ([HeldCall(True, Verdict.NOT_RETRACTED)], [Failure.NOT_RETRACTED]),
    "reloaded": ([HeldCall(True, Verdict.RELOADED)], [Failure.RELOADED]),
    "evicted-prefix": ([HeldCall(True, Verdict.EVICTED), EXECUTED, UNSENT], [Failure.EVICTED, RETURN, OLDEST]),
    "unreadable": ([UNSENT, HeldCall(True, Verdict.UNREADABLE)], [Failure.OVERTAKEN, Failure.UNREADABLE]),
    "write-before-an-executed-one": ([UNSENT, EXECUTED], [Failure.OVERTAKEN, RETURN]),
    "write-of-a-thread-before-one": ([UNSENT._replace(is_ordered=False), EXECUTED], [Failure.OVERTAKEN, RETURN]),
    "read-before-an-executed-write": ([READ, EXECUTED], [Failure.OVERTAKEN, RETURN]),
    "read-before-an-unknown-write": ([READ, UNKNOWN], [Failure.OVERTAKEN, Failure.UNSUPPORTED]),
    "unchanged-read": ([RECOVERED_READ, EXECUTED], [RETURN, RETURN]),
    "read-of-a-thread": ([THREAD_READ, EXECUTED], [OLDEST, RETURN]),
    "cancelled": ([UNSENT._replace(obstacle=Failure.ABANDONED), UNSENT], [Failure.ABANDONED, OLDEST]),
    "lost-lock": ([READ._replace(obstacle=Failure.LOCK_LOST)], [Failure.LOCK_LOST]),
    "last-attempt": ([UNSENT._replace(resends=RESENDS_MAX - 1)], [OLDEST]),
    "refused-write": (
        [UNSENT._replace(resends=RESENDS_MAX), UNSENT, READ],
        [Failure.TOO_OFTEN, Failure.AFTER_REFUSED, OLDEST],
    ),
    "refused-read": ([READ._replace(resends=RESENDS_MAX), UNSENT], [Failure.TOO_OFTEN, OLDEST]),
}


@pytest.mark.parametrize("name", TABLE)
def test_table(name):
    calls, expected = TABLE[name]
    assert settle(calls) == expected


def test_no_pipeline_repeats_or_reorders_a_write():
    writes = product([True], Verdict, (None, Failure.TOO_LATE), (0, RESENDS_MAX))
    kinds = [*(HeldCall(*each) for each in writes), READ, THREAD_READ, RECOVERED_READ]
    for calls in product(kinds, repeat=3):
        for at, decision in enumerate(settle(calls)):
            call = calls[at]
            assert (decision is RETURN) == (call.verdict == Verdict.EXECUTED)
            if decision in (RESEND, OLDEST):
                assert (call.verdict, call.obstacle, call.resends) == (Verdict.NEVER_EXECUTED, None, 0)
                later = [each for each in calls[at:] if each.is_write and call != THREAD_READ]
                assert all(each.verdict == Verdict.NEVER_EXECUTED for each in later)
