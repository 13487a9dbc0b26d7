"""Properties of the pure assignment of a partition's items, over seeded histories of joins and departures."""

from random import Random

import pytest

from trioquorum.client.recipes.assignment import rebalance

SEEDS = range(8)


def list_steps(seed, *, are_equal):
    """Yield the lists, the previous assignment and the new one, for each of many random changes of the members."""
    rng, lists, assignment = Random(seed), {}, {}
    items = [f"item-{number}" for number in range(rng.choice((1, 3, 8, 24, 61)))]
    releases = [frozenset(rng.sample(items, rng.randint(0, len(items)))) for _ in range(4)]
    for _ in range(60):
        for member in rng.sample("abcdefgh", rng.choice((1, 1, 1, 3))):
            if lists.pop(member, None) is None or rng.random() < 0.2:
                lists[member] = frozenset(items) if are_equal else rng.choice(releases)
        previous, assignment = assignment, rebalance(lists, assignment)
        yield lists, previous, assignment


def count_interruptions(previous, assignment):
    return sum(len(set(previous.get(member, ())) - set(items)) for member, items in assignment.items())


@pytest.mark.parametrize("are_equal", [True, False])
@pytest.mark.parametrize("seed", SEEDS)
def test_every_listed_item_has_one_owner_that_lists_it(seed, are_equal):
    for lists, _, assignment in list_steps(seed, are_equal=are_equal):
        assert assignment.keys() == lists.keys()
        assert sorted(item for items in assignment.values() for item in items) == sorted(set().union(*lists.values()))
        assert all(lists[member].issuperset(items) for member, items in assignment.items())


@pytest.mark.parametrize("are_equal", [True, False])
@pytest.mark.parametrize("seed", SEEDS)
def test_no_member_could_take_an_item_from_one_that_has_two_more(seed, are_equal):
    """So members with equal lists are within one item of each other."""
    for lists, _, assignment in list_steps(seed, are_equal=are_equal):
        for items in assignment.values():
            lighter = [member for member in lists if len(assignment[member]) <= len(items) - 2]
            assert all(lists[member].isdisjoint(items) for member in lighter)


@pytest.mark.parametrize("seed", SEEDS)
def test_equal_lists_interrupt_the_fewest_items_that_balance_allows(seed):
    for lists, previous, assignment in list_steps(seed, are_equal=True):
        if lists:
            share, extra = divmod(len(next(iter(lists.values()))), len(lists))
            loads = sorted((len(previous.get(member, ())) for member in lists), reverse=True)
            fewest = sum(max(0, load - share - (rank < extra)) for rank, load in enumerate(loads))
            assert count_interruptions(previous, assignment) == fewest


@pytest.mark.parametrize("seed", SEEDS)
def test_result_is_stable_and_independent_of_the_order_of_its_input(seed):
    for lists, previous, assignment in list_steps(seed, are_equal=False):
        assert rebalance(lists, assignment) == assignment
        backwards = {member: items[::-1] for member, items in reversed(previous.items())}
        assert rebalance(dict(reversed(lists.items())), backwards) == assignment


def test_departure_of_one_in_four_members_moves_only_its_items():
    lists = dict.fromkeys("abcd", frozenset(map(str, range(24))))
    before = rebalance(lists, {})
    del lists["b"]
    after = rebalance(lists, before)
    assert count_interruptions(before, after) == 0
    assert [len(items) for items in after.values()] == [8, 8, 8]


def test_item_with_two_previous_owners_gets_one():
    assert rebalance(dict.fromkeys("ab", frozenset("xy")), {"a": "xy", "b": "xy"}) == {"a": ["x"], "b": ["y"]}
