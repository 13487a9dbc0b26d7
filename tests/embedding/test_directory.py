"""The state that an instance without data recovers from its directory."""

import pytest
import trio

from trioquorum.embedding.directory import load_state, record_plan
from trioquorum.embedding.membership import Plan, Report, Roster
from trioquorum.server.storage.disk import RealDisk

pytestmark = pytest.mark.realtime

MEMBERS = ("a:2181", "b:2181", "c:2181")


@pytest.mark.parametrize("founds", [False, True])
def test_instance_without_data_keeps_its_id_unless_it_was_founding(tmp_path, founds):
    new, roster = Report(address="b:2181", wanted=MEMBERS), Roster.initial(MEMBERS)

    async def record_and_load():
        disk = RealDisk(tmp_path)
        try:
            await record_plan(disk, new, Plan(server_id=2, roster=roster, founds=founds))
            return await load_state(disk, "data", new.address, MEMBERS)
        finally:
            disk.close()

    report = trio.run(record_and_load)
    assert (report.server_id, report.roster) == ((0, None) if founds else (2, roster))
