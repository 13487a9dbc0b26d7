"""Bugs that show only during a gray failure.

Each needs a particular failure topology. Seeds normally draw one at random; for speed, each bug gets a fixed one.
"""

from collections.abc import Iterable
from itertools import permutations
from typing import Any, Final

import pytest
import trio

from tests.simulator.mutants.mutant import mutant
from trioquorum.peer.learner.following import Following
from trioquorum.peer.learner_master.handler import LearnerHandler
from trioquorum.peer.upkeep.health import Health
from trioquorum.simulator import gray_failures
from trioquorum.simulator.gray_failures import RULE, GrayFailure
from trioquorum.zab.handshake import EpochAgreement
from trioquorum.zab.leader import Leader
from trioquorum.zab.leader_placement import LeaderReport
from trioquorum.zab.reachability import Reachability

SOURCE: Final = "quorum-protocol §5.3"
GIVES_WAY: Final = "a slow leader hands over to a healthy peer"

TIMES: Final = {"tick_time_ms": 500, "init_limit_ticks": 10, "sync_limit_ticks": 2, "election_resend_ms_max": 1000}
AT_REST: Final[Any] = {"safety_s": 1.0, "settings": TIMES, "pause_s": 3.0}


def shape(patch: pytest.MonkeyPatch, cuts: Iterable[tuple[int, int]], hung: tuple[int, ...] = (), behind: bool = False):
    """Fix the gray failure's topology. Peers are numbered from the leader, which is 0; peer 1 reaches a quorum."""

    def draw(rng, config, leader):
        ids = [leader, *sorted(config.voters - {leader})]
        return GrayFailure(ids[1], tuple((ids[a], ids[b]) for a, b in cuts), tuple(ids[it] for it in hung), ())

    patch.setattr(gray_failures, "draw_gray_failure", draw)
    patch.setattr(gray_failures, "SHARE", 1.0)
    patch.setattr(gray_failures, "BEHIND_SHARE", float(behind))


HUB: Final = list(permutations((0, 2, 3, 4), 2))


@mutant(SOURCE, RULE, seeds=2, peers=5, **AT_REST)
def votes_do_not_say_who_is_reached(patch: pytest.MonkeyPatch) -> None:
    """Disable connectivity-aware voting, which ZooKeeper lacks."""
    shape(patch, HUB)
    patch.setattr(Reachability, "supports_strict_mode", lambda self, view: False)


@mutant(SOURCE, RULE, seeds=2, peers=5, **AT_REST)
def nobody_lends_its_history(patch: pytest.MonkeyPatch) -> None:
    shape(patch, [*HUB, (0, 1), (1, 0)], behind=True)
    patch.setattr(Reachability, "may_exchange_history", lambda self, view: False)


@mutant(SOURCE, RULE, seeds=2, **AT_REST)
def a_leader_that_hears_nobody_stays(patch: pytest.MonkeyPatch) -> None:
    shape(patch, [(1, 0), (2, 0)])
    patch.setattr(Leader, "keeps_quorum", lambda self, sids: True)
    patch.setattr(LearnerHandler, "disconnect", lambda self, reason: None)


@mutant("quorum-protocol §15", RULE, seeds=2, **AT_REST)
def a_leader_whose_disk_hangs_keeps_its_followers(patch: pytest.MonkeyPatch) -> None:
    shape(patch, [(0, 2), (2, 0)], hung=(0,))
    patch.setattr(LeaderReport, "log_hangs", False)


@mutant("quorum-protocol §15", RULE, seeds=2, peers=5, **AT_REST)
def a_new_leader_waits_for_a_hanging_disk(patch: pytest.MonkeyPatch) -> None:
    async def never_probe(self: Following) -> None:
        await trio.sleep_forever()

    leader_is_cut_off = [pair for pair in permutations(range(5), 2) if 0 in pair]
    shape(patch, [*leader_is_cut_off, (2, 3), (3, 2), (3, 4), (4, 3)], hung=(2,))
    patch.setattr(Following, "_probe_disk_on_silence", never_probe)
    patch.setattr(EpochAgreement, "dispensable_laggards", lambda self: set())


@mutant("quorum-protocol §22", GIVES_WAY, seeds=10, **AT_REST | {"settings": TIMES | {"sync_limit_ticks": 5}})
def standstills_go_unnoticed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Health, "_record_pause", lambda self, now, lost_s: None)


@mutant("quorum-protocol §22", GIVES_WAY, seeds=10, **AT_REST)
def slow_flushes_go_unnoticed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Health, "_record_flush", lambda self, now, flush_s: None)


@mutant("quorum-protocol §22", GIVES_WAY, seeds=10, **AT_REST)
def slow_links_go_unnoticed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LearnerHandler, "ping_rtt_s", 0.0)
