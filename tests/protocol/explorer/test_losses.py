"""The model checker sees every kind of loss."""

import pytest

from tests.protocol.explorer import replica
from tests.protocol.explorer.kit import needs_copyable_machines
from tests.protocol.explorer.losses import FAULTS
from trioquorum.server.storage.verdict import decide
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
