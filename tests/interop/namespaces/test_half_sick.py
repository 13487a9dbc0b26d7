"""Writes go on while one part of an ensemble of real peers is sick, and ``status`` names that part."""

from pathlib import Path

import pytest
import trio

from tests.interop.namespaces import virtual
from tests.interop.namespaces.half_sick import missing, status_of
from tests.interop.namespaces.sickness import CASES, Patient, longest_pause, measure
from trioquorum.client import connect

pytestmark = pytest.mark.interop


def test_a_pause_may_begin_before_the_sickness_or_outlast_it() -> None:
    assert longest_pause([9, 13, 12, 17, 18], 10, 20) == 4
    assert longest_pause([1, 9, 16, 19], 10, 20) == 7
    assert longest_pause([11, 25], 10, 20) == 9
    assert longest_pause([], 10, 20) == 10


@pytest.mark.parametrize("case", CASES)
def test_writes_go_on_in_virtual_time(case: str) -> None:
    outcome = virtual.measure(case, 10.0)
    assert outcome.late_writes > 0
    assert outcome.lost == []


@pytest.mark.namespaces
@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "named"), [("hub", "does not reach peer"), ("leader-disk", "its disk has not answered")]
)
async def test_writes_go_on_and_the_sick_part_is_named(tmp_path: Path, case: str, named: str) -> None:
    if (reason := missing()) is not None:
        pytest.skip(reason)

    async def examine(patient: Patient) -> None:
        """Only the limit of the whole test ends these waits."""
        while named not in " ".join((await status_of(patient)).split()):
            await trio.sleep(3)
        async with connect(patient.network.dial(patient.follower), connect_timeout_ms=60_000) as client:
            await client.retry(client.set, "/", b"while it is sick")

    outcome = await measure(tmp_path, case, 5.0, examine=examine)
    assert outcome.acknowledged > 0
    assert outcome.lost == []
