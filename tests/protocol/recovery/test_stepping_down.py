"""A leader that waits for a voter steps down, without waiting for initLimit, if that voter cannot follow it."""

import pytest
import trio

from tests.protocol.recovery.disks import disk_states, unchecked_ensemble
from tests.simulator.kit import events_of
from trioquorum.config import Settings
from trioquorum.events import Elected, StateChanged, VotersWithoutData
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing.seeded import run


def set_disks(ensemble, *files):
    for peer, each in enumerate(files, 1):
        ensemble.peers[peer].disk = MemoryDisk(each)


async def next_step_down(ensemble):
    """Wait until a peer stops leading, and return the reason."""

    def reasons():
        return [it.event.reason for it in events_of(ensemble, StateChanged) if it.event.old == "leading"]

    known = len(reasons())
    await ensemble.wait_until(lambda: len(reasons()) > known)
    return reasons()[known]


@pytest.mark.parametrize("cause", ["refused this leader", "already accepted epoch 9"])
def test_leader_steps_down_for_a_required_voter(cause):
    """With an empty voter in its quorum, the leader needs the third voter too."""
    disks = disk_states()
    promised = disks["behind"].files | {"acceptedEpoch": b"9"}
    third = disks["another ensemble"].files if "refused" in cause else promised

    async def scenario():
        async with unchecked_ensemble() as ensemble:
            set_disks(ensemble, disks["behind"].files, {}, third)
            await ensemble.start(1, 2)
            await ensemble.wait_until(lambda: events_of(ensemble, VotersWithoutData))
            await ensemble.start(3)
            assert cause in await next_step_down(ensemble), "stepped down for another reason"

    run(0, scenario)


def test_voter_that_refused_a_leader_is_not_told_to_follow_it_again():
    """It would dial a leader that has stepped down, and miss the start of the next election."""
    disks = disk_states()

    async def scenario():
        async with unchecked_ensemble() as ensemble:
            set_disks(ensemble, disks["behind"].files, {}, disks["another ensemble"].files)
            await ensemble.start(1, 2)
            await ensemble.wait_until(lambda: events_of(ensemble, VotersWithoutData))
            await ensemble.start(3)
            await ensemble.wait_until(lambda: ensemble.peers[3].state == "leading")
            leaders = [it.event.leader for it in events_of(ensemble, Elected, 3)]
            assert leaders == [1, 3], "the voter followed the refused leader again"

    run(0, scenario)


def test_refused_leader_stays_out_of_elections_while_a_voter_may_be_dialling_it():
    """Otherwise the others elect it again each time before that voter is LOOKING."""
    disks = disk_states()

    async def scenario():
        async with unchecked_ensemble(settings=Settings(learner_connect_retry_ms=1200)) as ensemble:
            set_disks(ensemble, disks["behind"].files, disks["another ensemble"].files)
            await ensemble.start(1, 2)
            reason, config = "", ensemble.peers[1].config
            with trio.fail_after(120):  # The first terms may end earlier, by the timeout for promises.
                while "have refused this leader" not in reason:
                    await ensemble.wait_until(lambda: any(peer.state == "leading" for peer in ensemble.peers.values()))
                    elected_at = trio.current_time()
                    reason = await next_step_down(ensemble)
            dial_s = config.learner_connect_tries * config.learner_connect_retry_ms / 1000
            assert trio.current_time() - elected_at > dial_s, "back in the election too early"

    run(0, scenario)
