"""Real instances of ``trioquorum.cluster`` recover from temporary trouble in their host processes, without an operator.

The dimensions: the trouble × the members that have it × the workers per member. CI runs a sample.
"""

import json
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from itertools import pairwise, product
from pathlib import Path

import pytest

from tests.kit.launcher import free_ports, wait_until
from tests.kit.samples import sample

pytestmark = [pytest.mark.realtime, pytest.mark.long, pytest.mark.timeout(240)]

TROUBLES = ("descriptors", "threads", "computing", "full", "read-only", "resolver")
TROUBLE_S = 5
WITHIN_S = 60
RECOVERY_S = 10
"""The bound of the nightly cases. The case that CI runs gets ``WITHIN_S``, because other tests load the machine."""

CASES = list(product(TROUBLES, ("leader", "follower", "all"), (1, 2), [RECOVERY_S]))


class Worker:
    """A process that runs ``troubled_service.py``."""

    def __init__(self, stack, me, members, folder, trouble="none"):
        self.me, self.folder = me, folder
        command = [sys.executable, "-P", Path(__file__).with_name("troubled_service.py"), me, members, folder, trouble]
        # The log goes through a pipe, because the process may be unable to write to files.
        log = stack.enter_context(folder.with_suffix(".log").open("a"))
        copier = stack.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=log))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": copier.stdin}
        self.process = stack.enter_context(subprocess.Popen(command, text=True, **pipes))
        stack.callback(self.process.kill)

    def ask(self, command=""):
        print(command, file=self.process.stdin, flush=True)
        reply = self.process.stdout.readline()
        assert reply, f"{self.me} has exited; see {self.folder}.log"
        return json.loads(reply)


def mount_small_disk(stack, folder):
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "trioquorum-test", folder], check=False).returncode:
        pytest.skip("a small disk cannot be mounted")
    stack.callback(subprocess.run, ["umount", "--lazy", folder], check=True)


def fill(folder):
    with suppress(OSError), (folder / "ballast").open("ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 16))


def wait_healthy(workers, timeout_s):
    """Wait until every worker has a quorum and has written again, and exactly one of them leads."""
    before, found = [len(each.ask()["written"]) for each in workers], []

    def is_healthy():
        time.sleep(0.1)
        found[:] = [each.ask() for each in workers]
        writes = all(len(state["written"]) > count for state, count in zip(found, before, strict=True))
        return writes and all(each["quorum"] for each in found) and sum(each["leads"] for each in found) == 1

    try:
        wait_until("a quorum, writes, and one leader", is_healthy, timeout_s)
    except AssertionError as error:
        error.add_note("\n".join(f"{it['me']} leads={it['leads']}: {it['waiting_for']}" for it in found))
        raise
    return found


@pytest.mark.daily
@pytest.mark.parametrize(
    ("trouble", "victim", "count", "recovery_s"), [("descriptors", "leader", 1, WITHIN_S), *sample(CASES, long=0)]
)
def test_the_cluster_recovers_from_trouble_in_its_host_processes(trouble, victim, count, recovery_s, tmp_path):
    folders = {f"app-{n}.test:{port}": tmp_path / f"app-{n}" for n, port in enumerate(free_ports(3))}
    with ExitStack() as stack:
        for folder in folders.values():
            folder.mkdir()
            if trouble == "full":
                mount_small_disk(stack, folder)
        workers = [Worker(stack, me, ",".join(folders), it) for me, it in folders.items() for _ in range(count)]
        leader = wait_healthy(workers, WITHIN_S)[0]["leader"]
        hosts = {"leader": [leader], "follower": [min(folders.keys() - {leader})], "all": list(folders)}[victim]
        victims, ended = [each for each in workers if each.me in hosts], []
        for each in workers if trouble == "descriptors" else ():
            each.ask("bursts")
        for each in victims:
            state = each.ask(trouble)
            if trouble == "full":
                fill(each.folder)
            elif trouble == "resolver":  # A running instance has cached the names, so it would notice nothing.
                each.process.kill()
                ended.append(state)
                workers[workers.index(each)] = Worker(stack, each.me, ",".join(folders), each.folder, trouble)
        time.sleep(TROUBLE_S)
        if trouble in ("full", "read-only") and victim != "all":
            for each in victims:
                known = len(each.ask()["written"])
                wait_until("it writes through another member", lambda it=each, n=known: it.ask()["written"][n:])
        during = [each.ask("none") for each in workers]
        for folder in folders.values():
            (folder / "ballast").unlink(missing_ok=True)
        began = time.monotonic()
        states = [*wait_healthy(workers, recovery_s), *ended]
        expired = sum(each["states"].count("expired") for each in states)
        print(f"recovered in {time.monotonic() - began:.1f} s; {expired} sessions expired;", end=" ")
        print(f"{sum(each['quorum'] for each in during)} of {len(workers)} workers had a quorum meanwhile")
        terms = sorted(term for each in states for term in each["terms"])
        assert all(before[1][1] < after[1][0] for before, after in pairwise(terms)), "two leaders, or a falling token"
        for each in workers:
            names = {f"/{name}" for name in each.ask("list")["names"]}
            assert names >= {path for state in states for path in state["written"]}, "an acknowledged write is lost"
