"""Bugs in reconfiguration (quorum-protocol §19), and in the deploys of ``cluster()``."""

from functools import partial

from tests.bugs.checkers import CustomModel, DirectedPlan, ModelChecker, Simulator
from tests.bugs.planting import Bug, append, edit, prepend
from tests.protocol.explorer.deploys import Deploy
from tests.simulator.directed_plans import directed_plan
from tests.simulator.test_saved_failures import PLANS as SAVED_PLANS

QUORUM_ZXID = "zab.leader:Leader._quorum_zxid"
STEPS = "zab.establishment:STEPS"

BOTH = "a reconfiguration needs both quorums"
COMMIT = "a quorum's disks first, then COMMIT"
DEMOTED = "a demoted leader commits nothing"
ON_DISK = "a membership is on disk before it counts"
SECOND_CLUSTER = "a second cluster is founded"

STORM = {"workloads": ("register", "storm"), "seeds": 6, "joiners": 3}
SLOW = STORM | {"kinds": ("slow_disk",)}

old_quorum_alone_commits_a_reconfiguration = Bug(
    prepend(QUORUM_ZXID, "configs = configs[:1]"), Simulator(BOTH, COMMIT, **SLOW), ModelChecker("reconfig")
)

new_quorum_alone_commits_a_reconfiguration = Bug(
    prepend(QUORUM_ZXID, "configs = configs[-1:]"), ModelChecker("reconfig")
)

activated_when_it_is_proposed = Bug(
    append("zab.leader:Leader.propose", "if config is not None: self.decided = config"),
    Simulator(BOTH, COMMIT, DEMOTED, **SLOW),
)

proposed_membership_in_force_at_learners = Bug(
    append("server.peer.membership.members:Members.propose", "await self.activate(config, self._my_id, None)"),
    Simulator(BOTH, marks=["slow"], **STORM),
    DirectedPlan(directed_plan(workloads=("storm",), joiners=2, safety_s=6.0, pause_s=0.3), BOTH, phases=["safety"]),
)

leader_continues_without_a_vote = Bug(
    prepend("zab.reconfig:designated_leader", "return my_id"),
    prepend("zab.reconfig:outcome", "if designated is not None: return Outcome(ends_role=False)"),
    edit("server.peer.leader.reconfig_driver:ReconfigDriver._activate", "or not keeps_address(my_id, old, new)"),
    Simulator(DEMOTED, **STORM),
)

proposed_membership_forgotten_in_a_crash = Bug(
    edit("server.storage.epochs:Membership.load", "membership.last_seen = proposed", "pass"),
    Simulator(ON_DISK, kinds=("crash", "crash_at"), **STORM),
)

proposed_membership_only_in_memory = Bug(
    edit("server.storage.epochs:Membership._set_last_seen", "config.version != self._next_on_disk", "False"),
    Simulator(ON_DISK, **STORM),
)

acknowledgements_of_removed_members_count = Bug(
    edit(QUORUM_ZXID, "and sid in voters"),
    edit(QUORUM_ZXID, "config.contains_quorum(holders)", "len(holders) > len(config.voters) // 2"),
    Simulator(COMMIT, BOTH, DEMOTED, **SLOW),
)

votes_of_removed_members_count = Bug(
    edit(
        "zab.election:Election.set_configs",
        "self.others =",
        "self.all_voters = getattr(self, 'all_voters', frozenset()) | committed.voters",
        "self._electorate.voters |= self.all_voters",
        "self._electorate.includes_me = self.my_id in self._electorate.voters",
        "self.others =",
    ),
    prepend("zab.electorate:Electorate.has_all_quorums", "return len(set(sids)) > len(self.committed.voters) // 2"),
    Simulator("an election needs a quorum", kinds=("crash", "stop"), **STORM),
)

follower_does_not_note_a_proposed_membership = Bug(
    edit("server.peer.learner.following:Following._reconfigure", "await members.propose(config)", "pass"),
    Simulator("a proposed membership first, then its ACK", **STORM),
)

reconfiguration_ends_the_role_of_every_learner = Bug(
    edit(
        "server.peer.membership.members:Members.activate", "means.ends_role", "means.ends_role or leader != self._my_id"
    ),
    DirectedPlan(
        SAVED_PLANS["a_joiner_that_follows_is_added_as_an_observer"],
        "a change of members ends only the roles that it changes",
    ),
)

discovery_ignores_the_pending_quorum = Bug(
    prepend("zab.handshake:EpochAgreement._decide", "return self._configs[0].contains_quorum(sids)"),
    ModelChecker("reconfig", marks=["long"]),
)

logged_proposal_is_dropped_after_a_restart = Bug(
    prepend("zab.membership:MembershipState.has_unlogged_proposal", "return self.pending"), ModelChecker("reconfig")
)

pending_configuration_is_committed_before_rule_n = Bug(
    edit(STEPS, "Step.COMMIT_PENDING_CONFIG,"),
    edit(STEPS, "Step.AWAIT_SYNCHRONIZATION,", "Step.COMMIT_PENDING_CONFIG, Step.AWAIT_SYNCHRONIZATION,"),
    ModelChecker("reconfig-pending", marks=["long"]),
)

newleader_drops_a_later_proposal = Bug(
    edit("zab.learner:Learner._on_new_leader", "self._reconfig <=", "0 <="), ModelChecker("reconfig-late-follower")
)

founder_ignores_existing_data = Bug(
    prepend("embedding.membership:reports", "return []"),
    prepend("embedding.membership:_has_list", "return True"),
    CustomModel(partial(Deploy, "b", "abc"), SECOND_CLUSTER, marks=()),
)

empty_joiner_may_lead = Bug(
    edit("embedding.membership:_take_seat", "may_lead_empty=own.has_data", "may_lead_empty=True"),
    CustomModel(partial(Deploy, "a", "ab", ("empty",)), SECOND_CLUSTER, marks=()),
)

newcomer_is_promoted_without_synchronization = Bug(
    prepend("embedding.membership:plan_resize", "synced = {'b': 9} | synced"),
    CustomModel(partial(Deploy, "ac", "abc"), "a newcomer votes before it has synchronized", marks=()),
)
