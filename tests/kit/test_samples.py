"""The sampler marks cases, and drops none."""

from itertools import product

import pytest

from tests.kit.samples import choose_varied, sample


def marks_of(cases):
    return [" ".join(mark.name for mark in case.marks) for case in cases]


def test_named_cases_get_their_marks():
    assert marks_of(sample("abcd", quick=["b"], long=["b", "d"])) == ["nightly", "", "nightly", "long"]
    assert marks_of(sample("abc", quick=["a"])) == ["", "long", "long"]


def test_numbers_choose_the_same_cases_every_time():
    cases = sample(range(100), quick=3, long=10)
    marks = marks_of(cases)
    assert [case.values for case in cases] == [(number,) for number in range(100)]
    assert [marks.count(mark) for mark in ("", "long", "nightly")] == [3, 10, 87]
    assert marks_of(sample(range(100), quick=3, long=10)) == marks


def test_case_keeps_its_values_marks_and_id():
    cases = sample([(1, 2), pytest.param(3, 4, marks=pytest.mark.slow, id="named")], long=0)
    assert [(case.values, case.id) for case in cases] == [((1, 2), None), ((3, 4), "named")]
    assert marks_of(cases) == ["nightly", "slow nightly"]


def test_misspelled_case_is_an_error():
    with pytest.raises(ValueError, match="lokc"):
        sample(["lock"], quick=["lokc"])


@pytest.mark.parametrize("sizes", [(2, 2), (3, 7), (2, 3, 5), (4, 4, 4)])
def test_varied_sample_has_every_value_and_ignores_the_order(sizes):
    axes = [[[number] for number in range(size)] for size in sizes]  # Arguments need not be hashable.
    cases = {str(values): dict(enumerate(values)) for values in product(*axes)}
    chosen = choose_varied(cases, max(sizes))
    assert len(chosen) == max(sizes)
    assert tuple(len({str(cases[case][axis]) for case in chosen}) for axis in range(len(sizes))) == sizes
    assert choose_varied(dict(reversed(cases.items())), max(sizes)) == chosen
    assert choose_varied(cases, 100) == cases.keys()
