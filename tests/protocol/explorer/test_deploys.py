"""Exhaustive searches over the membership decisions of ``trioquorum.cluster``."""

import pytest

from tests.kit.samples import sample
from tests.protocol.explorer.deploys import Deploy
from tests.protocol.explorer.search import search

OUTAGES = ("stop", "isolate", "rollback")

DEPLOYS = {
    "grow-1-3": lambda: Deploy("b", "abc", OUTAGES, require_all=True),
    "shrink-3-1": lambda: Deploy("abc", "b", OUTAGES),
    "grow-2-3": lambda: Deploy("ac", "abc", (*OUTAGES, "empty")),
    "replace-1-of-2": lambda: Deploy("ab", "bc", OUTAGES),
    "two-emptied-of-3": lambda: Deploy("abc", "abc", ("empty", "isolate"), 2, require_all=True),
    "replace-1-of-3": lambda: Deploy("abd", "acd", (*OUTAGES, "empty")),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", sample(DEPLOYS, long=DEPLOYS.keys() - {"replace-1-of-3"}))
def test_every_deploy_has_one_cluster_and_converges(name):
    result = search(DEPLOYS[name]())
    assert result.violation is None, result.path
    assert {"deploy", "probe", "elect"} <= result.actions_taken
    assert result.states > 100, "the search has collapsed"


def test_majority_founding_is_unsafe_only_while_the_old_member_is_unreachable():
    """The risk that the manual states, and that ``found_with_all`` removes."""
    assert search(Deploy("b", "abc")).violation is None
    assert search(Deploy("b", "abc", ("isolate",))).violation == "a second cluster is founded"
