"""The model checker sees every kind of loss, and notices if the verdict at startup overlooks one."""

from dataclasses import replace

import pytest
from msgspec import structs

from tests.kit.patches import check_patch
from tests.protocol.explorer import replica
from tests.protocol.explorer.kit import needs_copyable_machines
from tests.protocol.explorer.losses import FAULTS
from tests.protocol.explorer.scenarios import SCENARIOS
from tests.protocol.explorer.search import search
from trioquorum.storage.verdict import decide
from trioquorum.zab.losses import LossKind

pytestmark = needs_copyable_machines

E1 = 1 << 32


def fault_of(kind):
    return kind.value.replace("_", "-")


@pytest.mark.parametrize("kind", LossKind)
def test_every_kind_of_loss_has_a_fault(kind):
    peer = replica.Replica(1, replica.configuration((1, 2, 3)))
    peer.set_epochs(2, 2)
    peer.append([(E1 + 1, b""), (E1 + 2, b"")])
    _, evidence = FAULTS[fault_of(kind)](peer)
    assert decide(evidence).loss.kind is kind


def overlook_losses(patch):
    patch.setattr(replica, "decide", lambda facts: structs.replace(decide(facts), loss=None, damaged_up_to=None))


def test_patch_still_applies():
    check_patch(overlook_losses)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", sorted(set(LossKind) - {LossKind.UNKNOWN_SOURCE}))
def test_search_finds_a_violation_if_a_loss_is_overlooked(kind, monkeypatch):
    """A snapshot of unknown source loses nothing in this model, which has only one ensemble."""
    overlook_losses(monkeypatch)
    result = search(replace(SCENARIOS["every-loss"], losses=(fault_of(kind),)).model())
    assert (result.violation or "holds").startswith("after a restart of")
