"""The samplers, which distribute the cases of a parametrized test over ``ops/test``, CI and ``ops/nightly``.

The mark ``sampled(N)`` keeps N cases in CI, and the others run every night. The function ``sample`` is for a matrix
that is too large even for one night: the cases that it omits run in a rotation.
"""

from collections import Counter, defaultdict
from hashlib import sha256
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


def mark_unsampled_cases(items):
    """Add the mark ``daily`` to the collected cases that the mark ``sampled`` of their function leaves out."""
    functions = defaultdict(dict)
    for item in items:
        if item.get_closest_marker("sampled") and not item.get_closest_marker("nightly"):
            functions[item.nodeid.partition("[")[0]][item.nodeid] = item
    for cases in functions.values():
        (count,) = next(iter(cases.values())).get_closest_marker("sampled").args
        chosen = choose_varied({nodeid: item.callspec.params for nodeid, item in cases.items()}, count)
        for nodeid in cases.keys() - chosen:
            cases[nodeid].add_marker("daily")


def choose_varied(cases, count):
    """Return the ids of ``count`` cases that differ as much as possible. ``cases`` has the arguments for each id.

    Each step takes the case whose values have been used least, so a sample of a product contains every value of every
    parameter as soon as it is large enough. The choice does not depend on the order of the cases.
    """
    values = {
        nodeid: [(name, _identify(value)) for name, value in cases[nodeid].items()]
        for nodeid in sorted(cases, key=lambda nodeid: sha256(nodeid.encode()).digest())
    }
    chosen, uses = set(), Counter()
    while values and len(chosen) < count:
        nodeid = min(values, key=lambda nodeid: sorted(uses[value] for value in values[nodeid]))
        uses.update(values.pop(nodeid))
        chosen.add(nodeid)
    return chosen


def _identify(value):
    """Return a key for an argument. The cases of a product share their objects, so identity suffices for the rest."""
    return value if isinstance(value, str | int | float) else id(value)
