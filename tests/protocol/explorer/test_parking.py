"""Keeping connections across a leader change is safe in every order of events, and unsafe without any one rule."""

from dataclasses import replace

import pytest

from tests.kit.samples import sample
from tests.protocol.explorer.parking import COMMITTED_TWICE, UNSEEN_WRITE, ParkingModel, Rule
from tests.protocol.explorer.search import Replay, search

MODELS = {
    "three": ParkingModel(voters=3, connections=2, elections=1, faults=1),
    "three-two-elections": ParkingModel(voters=3, connections=2, elections=2, faults=0),
    "three-two-elections-fault": ParkingModel(voters=3, connections=2, elections=2, faults=1),
    "three-two-moves": ParkingModel(voters=3, connections=3, elections=1, faults=1),
    "five": ParkingModel(voters=5, connections=2, elections=1, faults=1),
}
NEED_TWO_ELECTIONS = {Rule.MOVE_IN_THE_NEW_EPOCH_CLOSES, Rule.ONLY_THE_NEXT_EPOCH_RESUMES}


@pytest.mark.daily
@pytest.mark.parametrize("name", sample(MODELS, quick=["three"], long=["three-two-elections", "five"]))
def test_no_write_commits_twice_or_after_a_later_connection_has_read(name):
    result = search(MODELS[name])
    assert result.violation is None, "\n".join(map(Replay(MODELS[name]).run, result.path))
    assert result.actions_taken >= {"reconnect", "submit", "commit", "elect", "join"}


@pytest.mark.parametrize(
    ("voters", "rule"),
    [
        *sample([("three", rule) for rule in Rule], quick=[("three", Rule.MISSED_MOVE_CLOSES)]),
        *sample([("five", rule) for rule in Rule if rule not in NEED_TWO_ELECTIONS], long=0),
    ],
)
def test_search_finds_a_counterexample_without_each_rule(voters, rule):
    model = MODELS[f"{voters}-two-elections" if rule in NEED_TWO_ELECTIONS else voters]
    result = search(replace(model, without=rule))
    assert result.violation == (COMMITTED_TWICE if rule is Rule.SNAPSHOT_CLOSES else UNSEEN_WRITE)
