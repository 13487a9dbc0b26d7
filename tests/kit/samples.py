"""The sampler, which distributes the cases of a parametrized test over ``ops/test``, CI and ``ops/nightly``."""

from random import Random

import pytest

_ParameterSet = type(pytest.param())


def sample(cases, *, quick=0, long=None):
    """Return ``cases`` for ``parametrize``, with the marks ``long`` and ``nightly``. No case is dropped.

    A case is a value, a tuple with one value for each parameter, or a ``pytest.param``. ``quick`` and ``long`` are each
    a collection of cases, or a number of cases to choose. That choice depends only on the number of cases, so a commit
    runs the same ones everywhere.

    Args:
        quick: The cases that stay unmarked.
        long: The further cases that CI runs, by default all. The remaining ones are marked ``nightly``.
    """
    cases = list(cases)
    positions = list(range(len(cases)))
    unmarked = _choose(cases, positions, quick)
    others = [at for at in positions if at not in unmarked]
    in_ci = set(others) if long is None else _choose(cases, others, long)
    return [
        _add_marks(case, [] if at in unmarked else [pytest.mark.long if at in in_ci else pytest.mark.nightly])
        for at, case in enumerate(cases)
    ]


def _choose(cases, positions, wanted):
    """Return the ``positions`` that the number or collection ``wanted`` selects."""
    if isinstance(wanted, int):
        return set(Random(0).sample(positions, min(wanted, len(positions))))
    if unknown := [case for case in wanted if case not in cases]:
        raise ValueError(f"not among the cases: {unknown}")
    return {at for at in positions if cases[at] in wanted}


def _add_marks(case, marks):
    if isinstance(case, _ParameterSet):
        return pytest.param(*case.values, marks=[*case.marks, *marks], id=case.id)
    return pytest.param(*(case if type(case) is tuple else [case]), marks=marks)
