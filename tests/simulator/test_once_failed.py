"""Every plan that ever failed, made as small as it goes, kept in ``failures``; its name says what broke.

``trioquorum simulate --seed N --shrink --save tests/simulator/failures/what_broke.json`` adds one. What was wrong may
have been the product, a checker or the simulator: all of them must stay mended. A plan that was written down stays
what it is when seeds come to draw others. Those whose membership changes take longest: they are left to the long run.
"""

from pathlib import Path

import msgspec
import pytest

from tests.kit.samples import a_few
from trioquorum.simulator.plan import Plan
from trioquorum.simulator.simulation import simulate

PLANS = {
    file.stem: msgspec.json.decode(file.read_bytes(), type=Plan)
    for file in sorted((Path(__file__).parent / "failures").glob("*.json"))
}


@pytest.mark.parametrize("name", a_few(PLANS, [name for name, plan in PLANS.items() if not plan.reconfigures]))
def test_what_once_failed_does_not_fail_again(name: str) -> None:
    report = simulate(PLANS[name])
    assert report.failure is None, report.failure
