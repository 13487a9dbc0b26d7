"""Generated programs on real locks behave as the reference model of ownership says."""

from functools import partial

import pytest

from tests.client.cells import BACKENDS
from tests.client.ownership_model import Program, shorten_waits
from tests.kit.patches import check_patch
from tests.kit.samples import sample
from trioquorum.client import blocking
from trioquorum.client.ownership import to_release
from trioquorum.client.recipes.handles import get_hold

pytestmark = pytest.mark.realtime

BATCH = 25
BATCHES = 67
"""All batches on all backends are 5,025 programs."""


@pytest.mark.slow
@pytest.mark.parametrize("batch", sample(range(BATCHES), quick=[0, 1], long=0))
@pytest.mark.parametrize("backend", BACKENDS)
def test_generated_programs_follow_the_model(backend, batch, server, client, monkeypatch):
    shorten_waits(monkeypatch)
    first = (batch * len(BACKENDS) + BACKENDS.index(backend)) * BATCH
    for seed in range(first, first + BATCH):
        Program(seed, server, client, monkeypatch).run(backend)


async def never_waits(handle, _):
    get_hold(handle).ended = True


def treats_a_lapse_as_a_deletion(lease, reason):
    for hold in tuple(lease.holds):
        hold.lose(reason, is_gone=True)


PLANTED = {
    "ignores the record": ("recipes.claims.to_release", lambda _, held, **options: to_release((), held, **options)),
    "ignores the handle": ("recipes.claims.Claims._find_claim", lambda claims, _: next(iter(claims._held()), None)),
    "ignores threads": ("recipes.places.wait_until_unused", never_waits),
    "pool jobs inherit": ("record.Party.is_earlier_job", lambda _: False),
    "a lapse fails calls": ("lease.Lease.lose_holds", treats_a_lapse_as_a_deletion),
}


def plant(bug, patch):
    target, replacement = PLANTED[bug]
    patch.setattr(f"trioquorum.client.{target}", replacement)


@pytest.mark.parametrize("bug", PLANTED)
def test_patch_still_applies(bug):
    check_patch(partial(plant, bug))


@pytest.mark.nightly
@pytest.mark.parametrize("bug", PLANTED)
def test_the_model_finds_a_planted_bug(bug, server, monkeypatch):
    shorten_waits(monkeypatch)
    plant(bug, monkeypatch)
    with blocking.Client(server.hosts) as other, pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(500):
            Program(seed, server, other, monkeypatch).run("threads")
