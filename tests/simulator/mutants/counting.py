"""Bugs in early commit, where a follower commits what it and the leader have logged (quorum-protocol §27)."""

from typing import Final

import pytest

from tests.simulator.mutants.mutant import mutant
from trioquorum.pipeline.leader import LeaderService
from trioquorum.pipeline.learner import LearnerService
from trioquorum.wire.zxid import epoch_start_zxid, zxid_counter
from trioquorum.zab.leader import Leader
from trioquorum.zab.learner import Learner

ANSWER: Final = "a quorum's disks first, then the answer"
APPLIED: Final = "a learner applies only commits"
TWO: Final = "LOGGED needs a quorum of two"


@mutant("quorum-protocol §27", ANSWER, APPLIED, kinds=("slow_disk",), seeds=6)
def counted_before_the_own_flush(patch: pytest.MonkeyPatch) -> None:
    real = Learner.commit_early

    def counted(self: Learner, *, sync_pending: bool = False) -> list[tuple[int, bytes]]:
        flushed, self._acked = self._acked, self._last_queued
        commit = real(self, sync_pending=sync_pending)
        self._acked = flushed
        return commit

    patch.setattr(Learner, "commit_early", counted)


@mutant(
    "quorum-protocol §27",
    "no peer skips a commit",
    "the committed log has no hole",
    "commits are applied in the order of the log",
    kinds=("slow_disk",),
    seeds=6,
)
def counted_with_a_hole(patch: pytest.MonkeyPatch) -> None:
    real = Learner.commit_early
    patch.setattr(Learner, "commit_early", lambda self, **more: real(self, **more)[-1:])


@mutant("quorum-protocol §27", TWO, workloads=("register", "storm"), seeds=6, joiners=3, kinds=("slow_disk",))
def counted_by_the_old_members(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Leader, "early_commit_allowed", lambda self: len(self.config.voters) == 3 and self.my_id in self.config.voters
    )


@mutant("quorum-protocol §27", ANSWER, APPLIED, kinds=("crash", "slow_disk"), seeds=6)
def counted_by_a_report_of_an_earlier_epoch(patch: pytest.MonkeyPatch) -> None:
    hear, establish = Learner._on_logged, Learner._establish
    heard: dict[int, int] = {}

    def remember(self: Learner, zxid: int) -> None:
        hear(self, zxid)
        heard[self._my_id] = zxid_counter(zxid)

    def begin(self: Learner, data: bytes | None, effects: list[object]) -> None:
        establish(self, data, effects)  # type: ignore[arg-type]
        if self._my_id in heard:
            self._leader_logged = epoch_start_zxid(self.epoch) + heard[self._my_id]

    patch.setattr(Learner, "_on_logged", remember)
    patch.setattr(Learner, "_establish", begin)


@mutant(
    "quorum-protocol §27",
    "a sync never truncates a commit",
    "a sync never reverts a commit",
    "a quorum's disks first, then COMMIT",  # The truncation precedes the commit that counts the follower's ACK.
    kinds=("void_promise",),
    seeds=20,
)
def counted_and_cut_off_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leader, "_is_outstanding", lambda *_: False)


@mutant("quorum-protocol §18", "a sync", seeds=8, delay_s=0.05)
def sync_of_a_leader_that_is_behind(patch: pytest.MonkeyPatch) -> None:
    def submit_sync(self: LeaderService, client: object, xid: int, payload: bytes) -> bool:
        self.syncs_wait = False
        return False

    patch.setattr(LeaderService, "submit_sync", submit_sync)


@mutant("quorum-protocol §18", "a healthy ensemble replies promptly", seeds=4)
def counted_past_a_sync(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LearnerService, "awaits_sync", False)
