"""Bugs in how a new leader establishes its quorum: rules E, A and N (quorum-protocol §7, §11)."""

from tests.bugs.checkers import FailingTest, ModelChecker, Simulator
from tests.bugs.planting import Bug, edit, prepend
from tests.server.peer.leader.test_forgotten_promise import (
    test_lost_disk_establishes_no_second_leader as forgotten_promise,
)

AGREEMENT = "zab.handshake:EpochAgreement"
ACCEPT_EPOCH = "zab.learner:Learner._accept_epoch"
STEPS = "zab.establishment:STEPS"

PROMISED = "a quorum promised to follow"
SYNCED = "a quorum took over the history"

leads_without_a_quorum_that_has_its_history = Bug(
    prepend(f"{AGREEMENT}.ack_new_leader", "return True"), Simulator(SYNCED, marks=["slow"]), ModelChecker("two-terms")
)

leads_without_a_quorum_of_promises = Bug(
    prepend(f"{AGREEMENT}.ack_epoch", "return True"), Simulator(PROMISED, peers=5, seeds=4)
)

leads_although_a_follower_is_ahead = Bug(
    edit(
        f"{AGREEMENT}.ack_epoch", "mine_epoch, mine_zxid = self._summary", "return self.ack_epoch(sid, *self._summary)"
    ),
    Simulator(PROMISED, kinds=("overtaken",), seeds=4),
    ModelChecker("new-term", marks=["long"]),
)

observers_counted_in_the_agreement = Bug(
    prepend(f"{AGREEMENT}._decides", "return len(sids) > len(config.voters) // 2"),
    Simulator(PROMISED, SYNCED, observers=2, kinds=("crash", "cut"), seeds=20),
)

groups_counted_as_a_majority = Bug(  # quorum-protocol §20
    prepend(f"{AGREEMENT}._decides", "return len(config.voters & sids) > len(config.voters) // 2"),
    Simulator(
        SYNCED, PROMISED, peers=5, groups=(1, 1, 1, 2, 2), kinds=("crash", "crash_all", "slow_link", "cut"), seeds=6
    ),
)

epoch_of_a_new_leader_is_an_old_one = Bug(
    prepend(f"{AGREEMENT}.propose_epoch", "last_accepted_epoch = max(last_accepted_epoch - 1, -1)"),
    Simulator("a new epoch is above every accepted one"),
)

promise_of_one_epoch_given_twice = Bug(
    edit(ACCEPT_EPOCH, "epoch > self._accepted_epoch", "True"),
    Simulator("one epoch is promised once", PROMISED, kinds=("break_links", "cut"), seeds=6),
    ModelChecker("two-terms", "second leader"),
)

older_epoch_is_accepted = Bug(
    prepend(ACCEPT_EPOCH, "self._accepted_epoch = min(self._accepted_epoch, epoch)"),
    ModelChecker("two-terms", "go back"),
)

newleader_counts_when_it_is_sent = Bug(
    edit("zab.learner_handshake:LearnerHandshake.end_history", "return", "self.stage = Stage.SYNCED", "return"),
    ModelChecker("new-term"),
)

leader_writes_its_epoch_before_the_promises = Bug(
    edit(STEPS, "Step.WRITE_CURRENT_EPOCH,"),
    edit(STEPS, "Step.AWAIT_PROMISES,", "Step.WRITE_CURRENT_EPOCH, Step.AWAIT_PROMISES,"),
    prepend(f"{AGREEMENT}.ack_epoch", "if sid == self._my_id: current_epoch, last_zxid = self._summary"),
    ModelChecker("new-term"),
)

promises_are_not_confirmed = Bug(
    prepend("zab.promises:Promises.overlap", "return True"),
    ModelChecker("five-forgotten-promise"),
    FailingTest("epoch(CURRENT) == 1", forgotten_promise, dies_silently=True),
)

promise_is_confirmed_on_another_link = Bug(
    prepend("zab.promises:Promises.record_connection", "return"),
    ModelChecker("five-promise-given-twice", "second leader"),
)

second_connection_does_not_count_for_newleader = Bug(
    prepend(f"{AGREEMENT}.propose_epoch", "if self._acked and sid in self._ackers: self._uncounted.add(sid)"),
    prepend(f"{AGREEMENT}.ack_new_leader", "if sid in self._uncounted: return False"),
    ModelChecker("refused-truncation", "does not serve in the same term"),
)
