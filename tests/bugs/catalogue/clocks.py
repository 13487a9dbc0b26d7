"""Bugs in the ensemble's time (quorum-protocol §7.5)."""

from tests.bugs.checkers import DirectedPlan, FailingTest
from tests.bugs.planting import Bug, edit, prepend
from tests.server.peer.leader.test_clock_monitor import test_late_packets_do_not_set_the_time_back as late_packets
from tests.simulator.directed_plans import directed_plan
from tests.simulator.leader_changes import fault
from trioquorum.simulator.wrong_clocks import CORRECTION_RULE, WRONG_CLOCK_RULE

MODULE = "zab.ensemble_clock"
CLOCK_JUMP = directed_plan(fault("clock_jump", size=0.9))

leader_stamps_by_its_wall_clock = Bug(
    prepend(f"{MODULE}:EnsembleClock.now_ms", "return self.wall_ms()"), DirectedPlan(CLOCK_JUMP, WRONG_CLOCK_RULE)
)

follower_keeps_no_time = Bug(
    edit(f"{MODULE}:FollowerClock.receive", "self._clock.offset = self._link.offset", "self._clock.offset = None"),
    DirectedPlan(CLOCK_JUMP, WRONG_CLOCK_RULE, marks=["nightly"]),
)

wrong_time_is_never_corrected = Bug(
    prepend(f"{MODULE}:EnsembleClock.reconcile", "self.offset = self.offset or 1", "return False"),
    DirectedPlan(CLOCK_JUMP, CORRECTION_RULE, marks=["nightly"]),
)

age_of_a_clock_reading_is_ignored = Bug(
    prepend(f"{MODULE}:ClockLink.receive", "reading = reading._replace(earliest_ms=self._clock.monotonic_ms())"),
    FailingTest("error_s(ensemble) == 0", late_packets, delay_s=6),
)
