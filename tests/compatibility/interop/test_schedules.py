"""Three processes, one with each kind of client, share a schedule on our servers and on ZooKeeper 3.10."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from itertools import pairwise

import pytest

from tests.compatibility.interop import schedule_instance
from tests.compatibility.interop.schedule_instance import PATH
from tests.kit.launcher import WITHIN_S, checkout_variables, java_3_10_missing, wait_until
from tests.kit.samples import sample
from tests.kit.zookeepers import ThreeZookeepers
from trioquorum.client.blocking import Client, Election, Schedule

pytestmark = [pytest.mark.realtime, pytest.mark.interop, pytest.mark.timeout(180)]

ORDERS = ("threads asyncio trio", "asyncio trio threads", "trio threads asyncio")
CASES = [(kind, order) for kind in ("ours", "java-3.10") for order in ORDERS]


class Service:
    """The instances of the schedule, their journal, and an operator's client."""

    def __init__(self, hosts, directory, stack):
        self._hosts, self._directory, self._stack = hosts, directory, stack
        self.client = stack.enter_context(Client(hosts))
        self.instances, self.hold = {}, directory / "hold"
        (directory / "journal").touch()

    def start(self, name):
        command = [sys.executable, "-P", schedule_instance.__file__, name, self._hosts]
        process = subprocess.Popen(command, cwd=self._directory, env=os.environ | checkout_variables())
        self.instances[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)
        election = Election(self.client, PATH)
        wait_until(f"{name} is a candidate", lambda: name in [each.name for each in election.candidates()])

    def read_journal(self):
        return [json.loads(line) for line in (self._directory / "journal").read_text().split("\n")[:-1]]

    def wait_for(self, event, runner=None):
        """Wait for a further ``event`` of ``runner``, or of any instance, and return it."""

        def find():
            later = self.read_journal()[before:]
            return next((it for it in later if it["event"] == event and runner in (None, it["runner"])), None)

        before = len(self.read_journal())
        return wait_until(f"the journal has {event} of {runner}", find)

    def hold_job(self, runner):
        """Return the next run of ``runner``, which lasts until the file ``hold`` is removed."""
        self.hold.touch()
        wait_until("a job is held", lambda: [it["event"] for it in self.read_journal()[-1:]] == ["held"])
        held = self.read_journal()[-1]
        assert held["runner"] == runner, "too slow: an instance has lost its session"
        return held


@pytest.mark.parametrize(("kind", "order"), sample(CASES, long=CASES[:1]))
def test_schedule_survives_sigterm_a_kill_and_the_death_of_the_leader(kind, order, tmp_path):
    if kind != "ours" and (reason := java_3_10_missing()):
        pytest.skip(reason)
    terminated, killed, survivor = order.split()
    with ThreeZookeepers(kind, tmp_path) as servers, ExitStack() as stack:
        service = Service(servers.hosts, tmp_path, stack)
        for name in order.split():
            service.start(name)

        finished = service.hold_job(terminated)
        service.instances[terminated].terminate()
        with pytest.raises(subprocess.TimeoutExpired):
            service.instances[terminated].wait(0.2)
        service.hold.unlink()
        assert service.instances.pop(terminated).wait(WITHIN_S) == 0

        interrupted = service.hold_job(killed)
        service.instances[killed].kill()
        service.instances.pop(killed).wait(WITHIN_S)
        service.hold.unlink()
        service.start(terminated)
        service.wait_for("end", survivor)

        servers.kill(servers.leader())
        servers.leader()
        service.wait_for("start")
        for process in service.instances.values():
            process.terminate()
        assert [process.wait(WITHIN_S) for process in service.instances.values()] == [0, 0]
        status, journal = Schedule(service.client, PATH, 1).status(), service.read_journal()

    failures = {run.due.timestamp(): run for run in status.failures}
    assert (failures[interrupted["due"]].error, finished["due"] in failures) == ("interrupted", False)
    starts = [each for each in journal if each["event"] != "end"]
    assert all(first["due"] < second["due"] for first, second in pairwise(starts)), "a due time was repeated"
    assert [each["due"] for each in journal] == sorted(each["due"] for each in journal), "two runs overlap"
    periods = {each["due"]: each["previous"] for each in starts}
    periods |= {due: run.previous.timestamp() for due, run in failures.items()}
    assert all(periods[due] == previous for previous, due in pairwise(sorted(periods))), "the periods have a gap"
    assert set(periods) == {each["due"] for each in journal if each["event"] == "end"} | set(failures)
    assert len(periods) + status.skipped == max(periods) - int(periods[min(periods)]), "a due time is not recorded"
