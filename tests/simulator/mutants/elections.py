"""Election bugs: votes that are compared or counted wrongly, and voters that do not respond."""

import copy
import math
from collections.abc import Iterable
from typing import Any

import pytest

from tests.simulator.mutants.mutant import mutant
from trioquorum.peer.learner.following import Following
from trioquorum.storage.database import Database
from trioquorum.zab.election import Election
from trioquorum.zab.electorate import Electorate
from trioquorum.zab.votes import Vote

KNOWS = "the leader is as up to date as its voters"
NEVER = ("a healed ensemble serves", "every call of a client ends", "an abandoned session expires", "writes continue")


@mutant(
    "trap 12, ZOOKEEPER-2845",
    "a vote matches the disk",
    "a leader has applied",
    kinds=("crash", "stop", "cut"),
    seeds=8,
)
def vote_with_what_is_applied(patch: pytest.MonkeyPatch) -> None:
    """The log may be ahead of the tree, with proposals that are not known to be committed."""

    def forget(self: Database) -> None:
        log = self.committed_log
        del log._records[log._applied :]

    patch.setattr(Database, "fast_forward", forget)


@mutant("quorum-protocol §5.2", "an election needs a quorum", kinds=("partition", "cut"), seeds=3)
def elected_by_one_vote(patch: pytest.MonkeyPatch) -> None:
    def any_will_do(self: Electorate, sids: Iterable[int]) -> bool:
        return bool(list(sids))

    patch.setattr(Electorate, "has_all_quorums", any_will_do)


@mutant("quorum-protocol §5.2", KNOWS, kinds=("crash", "crash_all", "crash_at"), seeds=6)
def highest_id_wins(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Election, "_beats", lambda self, new, old: new.leader > old.leader)


@mutant("quorum-protocol §5.2", KNOWS, kinds=("crash_all", "crash_at"), seeds=6, delay_s=0.03, pause_s=0.3)
def zxid_before_epoch(patch: pytest.MonkeyPatch) -> None:
    """A peer that alone logged a proposal of an old epoch has the highest zxid until the new epoch has a
    transaction.
    """

    def beats(self: Election, new: Vote, old: Vote) -> bool:
        return (new.zxid, new.peer_epoch, new.leader) > (old.zxid, old.peer_epoch, old.leader)

    patch.setattr(Election, "_beats", beats)


@mutant("quorum-protocol §15", *NEVER, kinds=("dead_links",), seeds=2)
def waits_for_a_silent_leader_for_ever(patch: pytest.MonkeyPatch) -> None:
    real = Following.__init__

    def patient(self: Following, *args: Any, **options: Any) -> None:
        real(self, *args, **options)
        self._timeouts = copy.copy(self._timeouts)
        self._timeouts.init_limit_s = self._timeouts.sync_limit_s = math.inf

    patch.setattr(Following, "__init__", patient)
