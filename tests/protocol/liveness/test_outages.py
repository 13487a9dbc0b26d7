"""Writes resume within the time that the manual promises, in known cases and in a sample of each family."""

import pytest

from tests.protocol.liveness.cases import FAMILIES, Case, Links, select_cases
from tests.protocol.liveness.outages import measure_outages
from tests.protocol.liveness.promise import promised_s

FORMER_STALLS = {
    "a follower cannot dial, and the old leader is ahead": "3 L3 B12 break 1>2:drop:q,1>3:drop:q",
    "unusable winners take turns": "3 L3 B12 break 1>2:drop:q,1>3:drop:q,2>3:drop:q",
    "two of five successors are blocked": (
        "5 L1 B- break 1>4:drop:q,1>5:drop:q,2>4:drop:q,2>5:drop:q,3>4:drop:q,3>5:drop:q,4>5:drop:q,5>4:drop:q"
    ),
    "four voters split in pairs": "4 L1 B- hit:6:restart:12:- -",
    "an observer overlooks the new leader": "3+1 L3 B- return:60 -",
}
"""Cases in which 0.12.0 breaks the promise."""

SAMPLE_SIZES = dict.fromkeys(FAMILIES, 3) | {"three": 40}


def check_promise(cases):
    late = [str(outage) for outage in measure_outages(cases) if outage.is_late]
    assert not late, "\n".join(late)


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMER_STALLS)
def test_former_stall_keeps_the_promise(name):
    check_promise([Case.parse(FORMER_STALLS[name])])


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_sample_keeps_the_promise(family):
    cases = select_cases(family, SAMPLE_SIZES[family])
    assert len(cases) == SAMPLE_SIZES[family]
    assert [Case.parse(str(case)) for case in cases] == cases
    check_promise(cases)


@pytest.mark.parametrize(
    ("case", "links", "seconds"),
    [
        ("3 L3 B12 break 1>3:drop:q,2>3:drop:q", Links.FULL, 12),
        ("3 L1 B- crash 2>3:drop:q", Links.PARTIAL, 60),
        ("3+1 L3 B- crash -", Links.FULL, 12 + 2),
        ("5 L1 B- crash 2>5:drop:q,3>5:drop:q,4>5:drop:q", Links.FULL, 12 + 2),
        (FORMER_STALLS["two of five successors are blocked"], Links.FULL, 12 + 2 + 4),
        ("5 L5 B123 break 1>5:drop:q,2>5:drop:q,3>5:drop:q,4>5:drop:q", Links.FULL, 12 + 10),
        ("5 L1 B- hit:2:cut:4:5 -", Links.FULL, 12 + 20),
        ("cluster3 L3 B- crash -", Links.FULL, 6),
    ],
)
def test_promise_of_a_case(case, links, seconds):
    assert (Case.parse(case).links(), promised_s(Case.parse(case))) == (links, seconds)


@pytest.mark.parametrize(
    "case",
    ["3 L3 B- crash 1>2:cut:eq", "3 L3 B1 crash 1>2:drop:q", "groups L5 B- crash 1>4:cut:eq,2>4:cut:eq,3>4:cut:eq"],
)
def test_nothing_is_promised_without_a_usable_quorum(case):
    assert Case.parse(case).links() is None
