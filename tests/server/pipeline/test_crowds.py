"""A request does no work for the sessions, watches, ACLs, quotas and znodes that it does not affect.

These tests count the executed lines beside small crowds. ``python -m bench crowded-instructions`` counts the
instructions beside the full one.
"""

import sys
from functools import cache
from itertools import combinations

import pytest

from bench.harness import wire
from bench.scenarios.instructions.probes import PROBES, Driver, prepare_turns
from bench.scenarios.production import crowd
from bench.scenarios.production.workloads import set_data
from tests.kit.samples import sample
from trioquorum import __version__
from trioquorum.server.process.build import BUILD

SMALL, LARGE = 12, 120
PARTIAL_CROWDS = [pytest.param(parts, id=" + ".join(parts)) for n in (1, 2) for parts in combinations(crowd.KINDS, n)]


def build(parts, size):
    driver = Driver(size)
    for part in parts:
        driver.add_crowd(crowd.KINDS[part])
    return driver


@cache
def count_lines(parts, size):
    """Return the number of lines that each probe executes beside a crowd."""
    driver, counts = build(parts, size), dict.fromkeys(PROBES, 0)

    def count(frame, event, argument):
        counts[name] += event == "line"
        return count

    previous = sys.gettrace()
    for name, turn in prepare_turns(driver):  # noqa: B007 - ``count`` reads the name
        sys.settrace(count)
        try:
            driver.ensemble.process(turn)
        finally:
            sys.settrace(previous)
    return counts


@pytest.mark.slow
@pytest.mark.skipif(__version__ != BUILD, reason="not applicable: compiled modules cannot be traced")
@pytest.mark.parametrize("parts", [pytest.param(tuple(crowd.KINDS), id="whole"), *sample(PARTIAL_CROWDS, long=2)])
def test_cost_of_a_request_does_not_depend_on_the_crowd(parts):
    empty, small, large = count_lines((), SMALL), count_lines(parts, SMALL), count_lines(parts, LARGE)
    assert {name: (small[name], large[name]) for name in PROBES if large[name] > 1.01 * small[name]} == {}
    assert {name: (empty[name], large[name]) for name in PROBES if large[name] > 1.1 * empty[name]} == {}


def test_crowd_has_the_stated_proportions_and_notices_a_triggered_watch():
    driver = build(crowd.KINDS, 20)
    tree = driver.ensemble.peers[0].db.tree
    assert (len(tree.ephemerals), len(tree.quotas), len(tree.ttls), len(tree.containers)) == (20, 4, 200, 200)
    assert len(tree.acls.by_id) == 20 + 1  # One is that of /zookeeper/config.
    # A table counts a path once for each session: /app has two modes in each table, and the inbox is in both.
    assert tree.watches.count == 20 * 20
    with pytest.raises(wire.ServerRefused, match="triggered a watch"):
        driver.call(driver.client, [set_data(crowd.READ_ONLY)])
