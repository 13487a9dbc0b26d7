"""Bugs with edited member lists and empty disks (quorum-protocol §21.1), by which ZooKeeper can lose writes."""

from typing import Any, Final

import pytest

from tests.simulator.mutants.mutant import mutant
from trioquorum.peer.membership.members import Members
from trioquorum.simulator.plan import Fault
from trioquorum.zab.handshake import EpochAgreement

ONE_LEADER: Final = "one leader per epoch"
OUTLIVES: Final = "acknowledged writes survive every leader"
DELIVERED: Final = "a leader has delivered all of earlier epochs"
FIVE: Final[Any] = {"seeds": 4, "joiners": 2, "safety_s": 20.0}
LOST_LOG: Final = (
    Fault(at_s=3.0, kind="crash", lasts_s=6.0, a=0.5, b=0.0, size=0.0),
    Fault(at_s=8.0, kind="crash", lasts_s=8.0, a=0.9, b=0.0, size=0.0),
    Fault(at_s=8.0, kind="lost_file", lasts_s=0.0, a=0.7, b=1.0, size=0.0),
)
"""Peer 1 is down while the others commit writes. Then peer 3 crashes, and peer 2 loses its log directory.

When peer 1 returns, only peer 3 has those writes, so peers 1 and 2 must not establish a leader without it.
"""


@mutant("quorum-protocol §21.1", ONE_LEADER, OUTLIVES, DELIVERED, kinds=("new_list",), **FIVE)
def a_new_list_decides_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Members, "written_under", property(lambda self: (self.committed,)))


@mutant("quorum-protocol §21.1", OUTLIVES, DELIVERED, ONE_LEADER, kinds=("empty_disk", "crash", "vanish"), **FIVE)
def voters_without_data_vouch_for_others(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EpochAgreement, "_knows_all", lambda self: True)


@mutant(
    "quorum-protocol §21.1",
    OUTLIVES,
    DELIVERED,
    ONE_LEADER,
    seeds=3,
    safety_s=16.0,
    faults=LOST_LOG,
    limits={"snap_count": 1000},  # With a recent snapshot, peer 2 would refuse a leader that is behind it.
)
def lost_files_go_unnoticed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("trioquorum.storage.verdict.assess", lambda _: ())
