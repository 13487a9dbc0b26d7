"""Bugs whose symptoms disappear when the fault that exposes them ends, or after a while."""

from typing import Any, Final

import pytest
import trio

from tests.simulator.mutants.mutant import mutant
from trioquorum.events import Events
from trioquorum.peer.learner_master.handler import LearnerPort
from trioquorum.storage import retention
from trioquorum.storage.database import Database
from trioquorum.storage.disk_interface import PurgeableDisk
from trioquorum.storage.epochs import Epochs
from trioquorum.storage.log_queue import NowaitWriter
from trioquorum.zab.election import Election
from trioquorum.zab.leader import Leader
from trioquorum.zab.learner import Learner
from trioquorum.zab.votes import Effect, Send

AT_REST: Final[Any] = {"safety_s": 1.0, "settings": {"tick_time_ms": 500, "init_limit_ticks": 10}}
"""Settings for bugs that need no fault other than those of the checks on a quiescent ensemble."""


@mutant("trioquorum", "writes continue while a quorum of disks works", **AT_REST)
def small_batches_wait_for_the_leaders_own_log(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NowaitWriter, "set_flush_deadline", lambda self, seconds, call: None)


@mutant("trioquorum", "the successor of a handover has a working disk", **AT_REST)
def leadership_goes_to_a_peer_whose_disk_hangs(patch: pytest.MonkeyPatch) -> None:
    async def believed(self: Epochs) -> None:
        del self
        await trio.lowlevel.checkpoint()

    patch.setattr(Epochs, "probe_disk", believed)


@mutant("trioquorum", "a restart is quick", **AT_REST)
def links_begin_with_what_was_said_last(patch: pytest.MonkeyPatch) -> None:
    """New links start with the vote from the last election, although a handover has changed the vote since."""
    finish = Election._finish

    def finished(self: Any, *args: Any) -> list[Effect]:
        effects = finish(self, *args)
        self.said_last = self._notification()
        return effects

    def link_up(self: Any, sid: int) -> list[Effect]:
        self._reachability.disconnected.discard(sid)
        return [Send(sid, getattr(self, "said_last", None) or self._notification())]

    patch.setattr(Election, "_finish", finished)
    patch.setattr(Election, "link_up", link_up)
    patch.setattr(Election, "broadcast_vote", lambda self: [])


@mutant("trioquorum", "a restarted follower keeps its new link", **AT_REST)
def end_of_an_old_link_removes_the_new_one(patch: pytest.MonkeyPatch) -> None:
    real = LearnerPort.on_learner_left

    def on_learner_left(self, handler):
        real(self, self.handlers.get(handler.sid, handler))

    patch.setattr(LearnerPort, "on_learner_left", on_learner_left)


@mutant(
    "quorum-protocol §27",
    "a sync at the leader covers writes that followers acknowledged",
    delay_s=0.0005,
    flush_s=0.002,
    **AT_REST,
)
def sync_at_the_leader_ignores_outstanding_proposals(patch: pytest.MonkeyPatch) -> None:
    real = Leader.sync

    def sync(self, sid):
        real(self, sid)
        if sid == self.my_id:
            self._syncs.pop()
            self._syncs.appendleft((self.last_committed, 0, sid))

    patch.setattr(Leader, "sync", sync)


@mutant(
    "quorum-protocol §16.4",
    "a follower acknowledges all that it logs",
    seeds=6,
    kinds=("crash", "stop", "break_links"),
    delay_s=0.06,
    flush_s=0.02,
    settings={"tick_time_ms": 200},
)
def what_was_under_way_is_never_acknowledged(patch: pytest.MonkeyPatch) -> None:
    """A joining follower skips these ACKs; later writes hide the bug, because ACKs are cumulative."""
    establish = Learner._establish

    def established(self: Any, *args: Any) -> None:
        establish(self, *args)
        self._acked = self._last_queued

    patch.setattr(Learner, "_establish", established)


@mutant("disk-format §6", "as many snapshots stay as are wanted", limits={"snap_count": 20, "snapshots_kept": 3})
def one_snapshot_is_enough(patch: pytest.MonkeyPatch) -> None:
    """Purge all but one snapshot, which goes unnoticed until that snapshot is damaged."""
    real = retention.purge

    async def purge(files: PurgeableDisk, logs: PurgeableDisk, keep: int, events: Events, *retained: Any) -> None:
        del keep
        await real(files, logs, 1, events, *retained)

    patch.setattr(retention, "purge", purge)


@mutant(
    "trioquorum",
    "a peer that has served votes with its history",
    safety_s=1.0,
    settings={"tick_time_ms": 500, "trust_empty_data": False},
)
def replaced_machine_stays_without_a_vote(patch: pytest.MonkeyPatch) -> None:
    """The peer does not vote until its next start, although it has received the leader's snapshot."""
    real = Database.replace

    async def replace(self: Database, *args: Any, **options: Any) -> None:
        trusted = self._trusted
        await real(self, *args, **options)
        self._trusted = trusted

    patch.setattr(Database, "replace", replace)
