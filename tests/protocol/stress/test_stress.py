"""The fixed seeds of the synchronization stress pass, and fail without a safeguard. ``ops/nightly`` runs fresh ones."""

import pytest

from tests.kit.patches import check_patch, interpreted_only
from tests.protocol.stress.episodes import run_seed
from tests.protocol.stress.safeguards import SAFEGUARDS, SEEDS


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_fixed_seed_passes(seed):
    counts = run_seed(seed)
    assert counts["audited directories"] >= 3


@pytest.mark.nightly
@interpreted_only
@pytest.mark.parametrize("name", SAFEGUARDS)
def test_fixed_seeds_fail_without_the_safeguard(name, monkeypatch):
    """If this fails after a change to the stress or to the servers' timing, choose other ``SEEDS``."""
    SAFEGUARDS[name].check(monkeypatch)


@pytest.mark.completeness
@interpreted_only
@pytest.mark.parametrize("name", SAFEGUARDS)
def test_removal_still_applies(name):
    check_patch(SAFEGUARDS[name].remove)
