"""The election machine: scripted scenarios, leaders that leave and return, and properties that hold in any order."""

import random
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from tests.protocol.scripts.runner import run_script, scripts
from tests.zab.election_stage import ElectionStage
from tests.zab.election_world import World, members
from trioquorum.wire.election import Notification, PeerState
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.votes import NO_VOTE, PartingVote, SendAll, ServerListSeen, Settle

# ----------------------------------------------------------------------------------------------------------------------
# Stories told to the election machine; the scripts say what they are about.


@pytest.mark.parametrize("path", scripts("election"), ids=lambda path: path.stem)
def test_script(path: Path, rewrite: bool) -> None:
    run_script(path, ElectionStage(), rewrite=rewrite)


# ----------------------------------------------------------------------------------------------------------------------
# What a leader that stops says to the voters that it leaves behind, and one that came back to those that stayed.


def looking(leader: int, zxid: int, round_: int = 5, epoch: int = 1) -> Notification:
    return Notification(PeerState.LOOKING, leader, zxid, round_, epoch)


def test_parting_vote_goes_to_best_candidate_once_all_are_looking() -> None:
    farewell = PartingVote({1, 2, 4}, "version=0")
    assert farewell.on_notification(1, looking(1, 9)) == []
    assert farewell.on_notification(2, Notification(PeerState.FOLLOWING, 5, 0, 4, 1)) == []
    assert farewell.on_notification(3, looking(3, 99)) == []  # No voter, or one that had no link.
    assert farewell.on_notification(2, looking(2, 10)) == []
    assert not farewell.sent
    (effect,) = farewell.on_notification(4, looking(4, 9, round_=6))
    best = Notification(PeerState.LOOKING, 2, 10, 6, 1, config="version=0")
    assert effect == SendAll((1, 2, 4), best)
    assert farewell.sent


def test_parting_vote_prefers_newer_epoch_to_longer_log() -> None:
    farewell = PartingVote({1, 2}, "")
    farewell.on_notification(1, looking(1, 500, epoch=1))
    (effect,) = farewell.on_notification(2, looking(2, 3, epoch=2))
    assert effect.note.leader == 2


def test_quickly_restarted_leader_advertises_current_zxid() -> None:
    """Its followers still report the vote of its first term, for which other peers would reject it."""
    world = World(QuorumConfig(members([1, 2, 3])))
    for sid in (1, 2, 3):
        world.look(sid)
    world.deliver_all()
    world.crash(3)
    world.zxids[3], world.epochs[3] = (1 << 32) + 9, 1
    world.look(3)
    world.deliver_all()
    assert world.machines[3].current_vote.leader == 3
    assert world.machines[3].current_vote.zxid == (1 << 32) + 9
    world.look(1)
    world.deliver_all()
    assert world.machines[1].current_vote.zxid == (1 << 32) + 9


@pytest.mark.parametrize(
    ("own_zxid", "own_epoch", "sender", "state", "epoch", "same_list", "reported"),
    [
        pytest.param(0, 0, 2, PeerState.FOLLOWING, 1, False, True, id="from a follower"),
        pytest.param(0, 0, 3, PeerState.LEADING, 1, False, True, id="from a leader"),
        pytest.param(0, 0, 2, PeerState.FOLLOWING, 0, False, False, id="from a new ensemble"),
        pytest.param(0, 0, 2, PeerState.LOOKING, 1, False, False, id="from a peer without a leader"),
        pytest.param(0, 0, 4, PeerState.FOLLOWING, 1, False, False, id="from an unlisted peer"),
        pytest.param(0, 0, 2, PeerState.FOLLOWING, 1, True, False, id="the same list"),
        pytest.param(5, 0, 2, PeerState.FOLLOWING, 1, False, False, id="with own transactions"),
        pytest.param(0, 1, 2, PeerState.FOLLOWING, 1, False, False, id="with an own epoch"),
    ],
)
def test_only_an_empty_peer_learns_the_server_list_and_only_from_a_serving_voter(
    own_zxid, own_epoch, sender, state, epoch, same_list, reported
) -> None:
    world = World(QuorumConfig(members([1, 2, 3])))
    world.zxids[1], world.epochs[1] = own_zxid, own_epoch
    world.look(1)
    listed = (world.config if same_list else QuorumConfig(members([1, 2, 3, 4, 5]))).text()
    effects = world.machines[1].on_notification(sender, Notification(state, 3, 0, 1, epoch, config=listed))
    assert (ServerListSeen(listed) in effects) == reported


@pytest.mark.parametrize("leader", [3, NO_VOTE], ids=["with a vote", "without a vote"])
def test_peer_that_joins_a_newer_round_reports_only_the_voters_received_in_it(leader: int) -> None:
    """A voter that was received in an older round may be unreachable by now, and must not count as connected."""
    world = World(QuorumConfig(members([1, 2, 3, 4, 5])))
    world.look(1)
    machine = world.machines[1]
    machine.on_notification(2, looking(2, 0, round_=1, epoch=0))
    effects = machine.on_notification(3, looking(leader, 0, round_=7, epoch=0))
    (vote,) = [effect.note for effect in effects if isinstance(effect, SendAll)]
    assert vote.round == 7
    assert set(vote.connectivity.receives) - {1} == {3}


# ----------------------------------------------------------------------------------------------------------------------
# Whatever is lost, repeated or overtaken, a stable net in the end has one leader.


class Chaos(RuleBasedStateMachine):
    """Arbitrary actions, followed by a phase in which messages arrive in order and roles that cannot work end."""

    @initialize(
        voters=st.integers(1, 5),
        observers=st.integers(0, 1),
        data=st.lists(st.tuples(st.integers(0, 2), st.integers(-1, 3)), min_size=6, max_size=6),
    )
    def begin(self, voters: int, observers: int, data: list[tuple[int, int]]) -> None:
        ids = range(1, voters + observers + 1)
        self.world = World(QuorumConfig(members(ids[:voters], ids[voters:])))
        for sid, (epoch, zxid) in zip(ids, data, strict=False):
            # At least a quorum has a history that counts, else nobody may ever be elected.
            self.world.zxids[sid] = max(zxid, 0) if sid <= voters // 2 + 1 else zxid
            self.world.epochs[sid] = epoch if zxid >= 0 else 0

    @rule(index=st.integers(0, 5))
    def look(self, index: int) -> None:
        ids = sorted(self.world.config.members)
        self.world.look(ids[index % len(ids)])

    @precondition(lambda self: self.world.machines)
    @rule(index=st.integers(0, 5))
    def crash(self, index: int) -> None:
        running = sorted(self.world.machines)
        self.world.crash(running[index % len(running)])

    @precondition(lambda self: self.world.machines)
    @rule(index=st.integers(0, 5), other=st.integers(1, 6), up=st.booleans())
    def link_comes_or_goes(self, index: int, other: int, up: bool) -> None:
        running = sorted(self.world.machines)
        sid = running[index % len(running)]
        if up and other != sid:
            self.world.link_up(sid, other)
        elif not up:
            self.world.link_down(sid, other)

    @precondition(lambda self: self.world.wire)
    @rule(indexes=st.lists(st.integers(0, 50), min_size=1, max_size=20))
    def deliver_in_any_order(self, indexes: list[int]) -> None:
        for index in indexes:
            if self.world.wire:
                self.world.deliver(index % len(self.world.wire))

    @precondition(lambda self: self.world.wire)
    @rule()
    def deliver_all(self) -> None:
        self.world.deliver_all()

    @precondition(lambda self: self.world.wire)
    @rule(index=st.integers(0, 50))
    def repeat(self, index: int) -> None:
        self.world.wire.append(self.world.wire[index % len(self.world.wire)])

    @precondition(lambda self: self.world.wire)
    @rule(keep=st.integers(0, 5))
    def lose(self, keep: int) -> None:
        del self.world.wire[keep:]

    @precondition(lambda self: self.world.timers)
    @rule(index=st.integers(0, 5), queue_idle=st.booleans())
    def timer_ends(self, index: int, queue_idle: bool) -> None:
        armed = sorted(self.world.timers)
        self.world.timer_ends(armed[index % len(armed)], queue_idle=queue_idle)

    @invariant()
    def results_have_a_quorum_behind_them(self) -> None:
        for sid, done in self.world.done.items():
            assert self.world.config.contains_quorum(done.voters)
            assert done.vote.leader in self.world.config.voters
            assert done.vote.zxid >= 0
            assert (done.state is PeerState.LEADING) == (done.vote.leader == sid)
            assert sid in self.world.config.voters or done.state is PeerState.OBSERVING

    @invariant()
    def who_looks_has_a_timer(self) -> None:
        for sid, machine in self.world.machines.items():
            assert (sid in self.world.timers) == (machine.state is PeerState.LOOKING)

    def teardown(self) -> None:
        if not hasattr(self, "world"):
            return
        for sid in sorted(set(self.world.config.members) - set(self.world.machines)):
            self.world.look(sid)
        self.world.deliver_all()
        for _ in range(30):
            if self.settled():
                return
            for sid in self.disappointed():
                self.world.look(sid)
            self.world.deliver_all()
            # Nothing is under way, so settling is over for all who wait for that before silence is for anybody.
            due = sorted(self.world.timers, key=lambda sid: not isinstance(self.world.timers[sid], Settle))
            for sid in due:
                if sid in self.world.timers:
                    self.world.timer_ends(sid)
            self.world.deliver_all()
        raise AssertionError("no leader that all follow")

    def settled(self) -> bool:
        machines = self.world.machines
        leaders = {sid for sid, machine in machines.items() if machine.state is PeerState.LEADING}
        return not self.world.looking() and all(leaders == {m.current_vote.leader} for m in machines.values())

    def disappointed(self) -> list[int]:
        """Return the peers whose roles must fail, because they have no leader or no quorum of followers."""
        machines = self.world.machines

        def followers(leader: int) -> list[int]:
            return [
                sid
                for sid, machine in machines.items()
                if machine.state is not PeerState.LOOKING and machine.current_vote.leader == leader
            ]

        fails: dict[PeerState, Callable[[int, int], bool]] = {
            PeerState.LOOKING: lambda sid, leader: False,
            PeerState.LEADING: lambda sid, leader: not self.world.config.contains_quorum(followers(sid)),
            PeerState.FOLLOWING: lambda sid, leader: machines[leader].state is not PeerState.LEADING,
            PeerState.OBSERVING: lambda sid, leader: machines[leader].state is not PeerState.LEADING,
        }
        return [sid for sid, machine in machines.items() if fails[machine.state](sid, machine.current_vote.leader)]


Chaos.TestCase.settings = settings(max_examples=150, stateful_step_count=30, deadline=None)
test_chaos = pytest.mark.slow(Chaos.TestCase)


@settings(max_examples=150, deadline=None)
@given(
    histories=st.lists(st.tuples(st.integers(0, 2), st.integers(0, 3)), min_size=1, max_size=6),
    rng=st.randoms(use_true_random=False),
)
@pytest.mark.slow
def test_best_history_wins_in_first_round(histories: list[tuple[int, int]], rng: random.Random) -> None:
    """Peers that start together over links that keep order follow the one with the best history, in the first round."""
    ids = range(1, len(histories) + 1)
    world = World(QuorumConfig(members(ids)))
    for sid, (epoch, zxid) in zip(ids, histories, strict=True):
        world.epochs[sid], world.zxids[sid] = epoch, zxid
    best = max(ids, key=lambda sid: (*histories[sid - 1], sid))

    to_start = rng.sample(ids, len(ids))
    while to_start or world.wire:
        if to_start and (not world.wire or rng.random() < 0.2):
            world.look(to_start.pop())
        else:
            pair = rng.choice(sorted({entry[:2] for entry in world.wire}))
            world.deliver(next(i for i, entry in enumerate(world.wire) if entry[:2] == pair))
    # All votes arrived, so nobody even had to wait.
    assert {sid: (done.vote.leader, done.vote.round) for sid, done in world.done.items()} == dict.fromkeys(
        ids, (best, 1)
    )
