"""Bugs with edited member lists and empty disks (quorum-protocol §21.1), by which ZooKeeper can lose writes."""

from typing import Any, Final

import pytest

from tests.simulator.mutants.mutant import mutant
from trioquorum.peer.members import Members
from trioquorum.zab.handshake import EpochAgreement

ONE_LEADER: Final = "one leader per epoch"
OUTLIVES: Final = "acknowledged writes survive every leader"
DELIVERED: Final = "a leader has delivered all of earlier epochs"
FIVE: Final[Any] = {"seeds": 4, "joiners": 2, "safety_s": 20.0}
LOST: Final[Any] = {"seeds": 10, "peers": 3, "safety_s": 10.0}


@mutant("quorum-protocol §21.1", ONE_LEADER, OUTLIVES, DELIVERED, kinds=("new_list",), **FIVE)
def a_new_list_decides_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Members, "written_under", property(lambda self: (self.committed,)))


@mutant("quorum-protocol §21.1", OUTLIVES, DELIVERED, ONE_LEADER, kinds=("empty_disk", "crash", "vanish"), **FIVE)
def voters_without_data_vouch_for_others(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EpochAgreement, "_knows_all", lambda self: True)


@mutant("quorum-protocol §21.1", OUTLIVES, DELIVERED, ONE_LEADER, kinds=("lost_file", "crash", "vanish"), **LOST)
def lost_files_go_unnoticed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("trioquorum.storage.verdict.assess", lambda _: ())
