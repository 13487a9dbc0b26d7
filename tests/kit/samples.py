"""Tests with many parameters: ``ops/test`` runs a few of them, the long run all others."""

from collections.abc import Collection, Iterable
from typing import Any

import pytest


def a_few(values: Iterable[Any], quick: Collection[Any], others=pytest.mark.long) -> list[Any]:
    """``values`` for ``parametrize``; those that are not among ``quick`` get the mark ``others``."""
    return [value if value in quick else pytest.param(value, marks=others) for value in values]
