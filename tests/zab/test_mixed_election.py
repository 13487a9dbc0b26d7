"""Elections in which some voters report no connectivity, as ZooKeeper servers do."""

import itertools
import random

import msgspec
import pytest

from tests.zab.election_world import World, members
from trioquorum.zab.quorum import QuorumConfig

VOTERS = range(1, 6)


class MixedWorld(World):
    """Five voters, of which those in ``zookeepers`` neither send nor receive connectivity reports."""

    def __init__(self, zookeepers):
        super().__init__(QuorumConfig(members(VOTERS)))
        self.zookeepers = zookeepers

    def hear(self, to, frm, note):
        if to in self.zookeepers or frm in self.zookeepers:
            note = msgspec.structs.replace(note, connectivity=None)
        super().hear(to, frm, note)

    def expire_timers(self):
        for sid in sorted(self.timers):
            self.timer_ends(sid)
        self.deliver_all()


@pytest.mark.parametrize("timeouts", [0, 1, 4], ids=["at once", "after strict mode began", "several rounds later"])
@pytest.mark.parametrize("late_voters", [1, 2, 3])
def test_leader_is_elected_when_zookeeper_servers_complete_the_quorum(late_voters, timeouts):
    """The first two voters may enter strict mode before they can know that the others do not support it."""
    rng = random.Random(0)
    for early in itertools.combinations(VOTERS, 2):
        late = rng.sample(sorted(set(VOTERS) - set(early)), late_voters)
        world = MixedWorld(late)
        for sid in early:
            world.look(sid)
        world.deliver_all()
        for _ in range(timeouts):
            world.expire_timers()
        for sid in late:
            world.look(sid)
        world.deliver_all()
        world.expire_timers()
        running = [*early, *late]
        leaders = {sid: done.vote.leader for sid, done in world.done.items()}
        assert leaders == dict.fromkeys(running, max(running)), f"{early} started before {late}"
