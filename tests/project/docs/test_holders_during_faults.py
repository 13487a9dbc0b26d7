"""Checks what the examples that hold a lock, a leadership, an item or a job do *during* a fault.

Two instances run with default timeouts, and record the fencing token of each step that they start (``journal.py``). If
a token follows a higher one, a former holder has worked beside its successor. Programs that call ``retry`` in the wrong
place show that each check can fail.
"""

import os
import re
import signal
import subprocess
import threading
import time
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.kit.launcher import wait_until
from tests.kit.samples import sample
from tests.project.docs.long_running import (
    EXAMPLES,
    FASTER,
    OUTAGE_S,
    PROGRAMS,
    WITHIN_S,
    ClusterRun,
    Example,
    Run,
    stack as stack,
)
from tests.project.docs.user import fetch
from trioquorum.client import RequestFailed
from trioquorum.client.blocking import Queue
from trioquorum.testing import ZooKeeper

pytestmark = [pytest.mark.realtime, pytest.mark.timeout(280)]

STEP_INTERVALS_S = 3
"""Every example that still works starts several steps in this time."""
EXIT_TIMEOUT_S = 60
PRODUCER_LOCK = threading.Lock()


def send_order(run):
    fetch(run.port, "/orders/7", "POST")


def send_single_job(run):
    """Keep at most one job in the queue, so that two consumers may never work at once."""
    with PRODUCER_LOCK:
        if (jobs := Queue(run.operator, "/jobs")).size() == 0:
            jobs.put(b"job")


SCRIPTS = {
    "hello": Example("hello.py", "hello.py", "print(", True, "/locks/hello"),
    "sell": Example("sell.py", "sell.py", "data, stat = ", True, "/locks/stock"),
    "export": Example("export.py", "export.py", "print(", True, "/export-slots"),
    "async-lock": Example("async_lock.py", "async_lock.py", "await client.create(", True, "/locks/greeting"),
}
"""The examples that exit after a few steps."""
HOLDERS = {name: example for name, example in EXAMPLES.items() if name not in ("settings", "discovery")} | {
    "fastapi": EXAMPLES["fastapi"]._replace(request_work=send_order),
    "flask": EXAMPLES["flask"]._replace(request_work=send_order),
    "queue": EXAMPLES["queue"]._replace(request_work=send_single_job),
    "lock": Example("report.py", "report.py", 'print("writing', True, "/locks/report"),
    "child-process": EXAMPLES["scheduled"],
    **SCRIPTS,
}
RUNNABLE = (
    EXAMPLES
    | HOLDERS
    | {
        "retry-beside-scheduler": EXAMPLES["scheduled"],
        "retry-before-shutdown": EXAMPLES["scheduled"],
        "retry-in-loop": EXAMPLES["election"],
    }
)
NEEDS_SECOND_SIGNAL = ("queue", "celery")
"""The examples that wait in ``retry`` inside a function that the first signal does not interrupt."""

HOOK_ARGUMENTS = {"shards": "item=item", "tutorial": "candidacy.fencing_token", "discovery": "client.session"}
CHILD = 'f"while :; do echo $(basename $PWD) - {term.fencing_token} >>../journal; sleep 0.2; done"'
RETRY = 'client.retry(client.set, "/", b"offset 42")'
PLAIN_JOB = {'term.run, "interval", [report]': 'journal.record, "interval", [term.fencing_token]'}
EDITS = {
    "schedule": dict([FASTER["invoices.py"]]),
    "lock": {"in (1, 2)": "in range(1000)", "timeout=30": "timeout=300"},
    "export": {"3, timeout=30": "1, timeout=300"},
    "async-lock": {"timeout=30": "timeout=300"},
    "child-process": {
        "import math": "import math, subprocess",
        # Without the trap, Ctrl-C would end the child even if its parent did not.
        "scheduler.start()": f"scheduler.start(); child = subprocess.Popen('trap \"\" INT; ' + {CHILD}, shell=True)",
        "shutdown(wait=False)": "shutdown(wait=False); child.kill(); child.wait()",
    },
    "retry-beside-scheduler": PLAIN_JOB | {"term.sleep(math.inf)": f"while True: {RETRY}; term.sleep(1)"},
    "retry-before-shutdown": PLAIN_JOB | {"scheduler.shutdown": f"{RETRY}; scheduler.shutdown"},
    "retry-in-loop": {
        "client.ensure(": "client.retry(client.ensure, ",
        "client.set(": "client.retry(client.set, ",
    },
}


def build_program(name):
    """Return the program of an example with its ``EDITS``, and with the journal's hook at the start of its work."""
    example = RUNNABLE[name]
    program = PROGRAMS[example.program]
    for old, new in EDITS.get(name, {}).items():
        assert program.count(old) == 1
        program = program.replace(old, new)
    call = "await journal.async_record" if "async def" in program else "journal.record"
    hook = rf"\1{call}({HOOK_ARGUMENTS.get(name, '')})\n\g<0>"
    program, count = re.subn(rf"(?m)^( +){re.escape(example.work)}", hook, program)
    assert count == 1
    return f"from tests.project.docs import journal\n{program}"


class Step(NamedTuple):
    instance: str
    item: str
    token: int


class Deployment:
    """Servers and the instances ``one`` and ``two`` of an example. At first only ``one`` runs, and is the holder."""

    def __init__(self, name, directory, stack, *, has_relays=False):
        self.name, self.example, self.stack = name, RUNNABLE[name], stack
        self.items = set("abcd" if name == "shards" else "-")
        self.journal = directory / "journal"
        self.journal.touch()
        for library in re.findall("uvicorn|gunicorn|celery|apscheduler", self.example.command + build_program(name)):
            pytest.importorskip(library)
        for instance in ("one", "two"):
            (directory / instance).mkdir()
        self.producers = []
        stack.callback(lambda: [each.join(WITHIN_S) for each in self.producers])  # After their clients have closed.
        server = stack.enter_context(ZooKeeper())
        self.one = (ClusterRun if name == "cluster" else Run)(directory / "one", stack, server, has_relays=has_relays)
        self.two = Run(directory / "two", stack, server)
        if name == "cluster":
            self.two.env = self.one.env | {"ME": f"127.0.0.1:{self.two.port}"}
        if self.example.request_work or name in SCRIPTS:  # The fault could miss a lock that is held only briefly.
            (self.one.directory / "hold").touch()
        self.start(self.one)
        self.wait_for_steps("the first instance works", lambda _: True)

    def start(self, run):
        def request_work():
            while not has_ended.wait(0.3):
                with suppress(RequestFailed):
                    self.example.request_work(run)

        command = self.example.command.replace(" one", f" {run.directory.name}")
        run.start(command, {self.example.program: build_program(self.name)})
        if self.example.request_work:
            self.stack.callback((has_ended := threading.Event()).set)
            self.producers.append(threading.Thread(target=request_work, daemon=True))
            self.producers[-1].start()

    def resume_work(self):
        (self.one.directory / "hold").unlink(missing_ok=True)

    def list_steps(self):
        lines = re.findall(r"(\S+) (\S+) (\d+)\n", self.journal.read_text())
        return [Step(instance, item, int(token)) for instance, item, token in lines]

    def wait_for_steps(self, what, matches):
        """Wait until each item has a step that ``matches``."""
        wait_until(what, lambda: {it.item for it in self.list_steps() if matches(it)} == self.items, WITHIN_S)

    def find_late_steps(self, seconds):
        """Watch for ``seconds``, and return the steps that were started after a step of a later holder."""
        time.sleep(seconds)
        newest, late = {}, []
        for step in self.list_steps():
            newest[step.item] = max(step.token, newest.get(step.item, 0))
            if step.token < newest[step.item]:
                late.append(step)
        return late

    def press_ctrl_c(self, timeout_s):
        """Signal the first instance as a terminal would, and return whether the process that holds its lock exits.

        Under Celery that is the pool's process. The main process can hang afterwards, as the guide says: its second
        SIGTERM can kill a pool process with several threads while that process has locked the result queue.
        """
        process = self.one.process
        os.killpg(process.pid, signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout_s)
        return process.poll() is not None or (self.name == "celery" and not has_children(process.pid))


def has_children(pid):
    return any(file.read_text() for file in Path(f"/proc/{pid}").glob("task/*/children"))


def run_partition(name, directory, stack):
    """Cut the holder off permanently, watch until its waiting calls have timed out, and return the late steps."""
    deployment = Deployment(name, directory, stack, has_relays=True)
    deployment.one.cut_off()
    deployment.resume_work()
    deployment.start(deployment.two)
    deployment.wait_for_steps("the successor works", lambda step: step.instance == "two")
    if name == "cluster":  # The two sides take turns; see ``ClusterRun.cut_off``.
        deployment.one.signal_others(signal.SIGSTOP)
        deployment.one.process.send_signal(signal.SIGCONT)
    return deployment.find_late_steps(OUTAGE_S)


def begin_outage(name, directory, stack):
    """Stop the holder's servers, and return the deployment once the holder has had time to enter a call."""
    deployment = Deployment(name, directory, stack)
    deployment.one.stop_servers()
    if name != "hello":  # It makes no call, and would exit.
        deployment.resume_work()
    time.sleep(STEP_INTERVALS_S)
    assert deployment.one.process.poll() is None
    return deployment


def count_contenders(client, path):
    """Count the children of ``path``, and those of the internal lock in which a semaphore's contenders wait."""
    return sum(stat.num_children for each in (path, f"{path}-__lock__") if (stat := client.retry(client.exists, each)))


def run_restart(name, outage_s, directory, stack):
    """Restart the servers under two instances, wait until a new holder works, and return the late steps."""
    deployment = Deployment(name, directory, stack)
    deployment.start(deployment.two)
    if path := deployment.example.ephemeral_parent:
        wait_until("both instances run", lambda: count_contenders(deployment.one.operator, path) == 2, WITHIN_S)
    deployment.one.stop_servers()
    deployment.resume_work()
    time.sleep(outage_s)
    last_token = max(step.token for step in deployment.list_steps())
    deployment.one.start_servers()
    deployment.wait_for_steps("a new holder works", lambda step: step.token > last_token)
    if name not in SCRIPTS:
        steps = len(deployment.list_steps())
        wait_until("the work continues", lambda: len(deployment.list_steps()) >= steps + 2, WITHIN_S)
    return deployment.find_late_steps(STEP_INTERVALS_S)


@pytest.mark.daily
@pytest.mark.parametrize("name", sample(HOLDERS, long=["child-process"]))
def test_cut_off_holder_starts_no_work_after_its_successor(name, tmp_path, stack):
    assert run_partition(name, tmp_path, stack) == []


@pytest.mark.daily
@pytest.mark.parametrize("name", sample([*HOLDERS, "discovery"], long=["election"]))
def test_ctrl_c_ends_the_holder_while_the_servers_are_down(name, tmp_path, stack):
    deployment = begin_outage(name, tmp_path, stack)
    if name in NEEDS_SECOND_SIGNAL:
        assert not deployment.press_ctrl_c(OUTAGE_S)
    assert deployment.press_ctrl_c(EXIT_TIMEOUT_S)
    steps = deployment.list_steps()
    time.sleep(1)
    assert deployment.list_steps() == steps, "a child process has outlived the program"


@pytest.mark.daily
@pytest.mark.parametrize(
    ("name", "outage_s"), sample(product(HOLDERS, (OUTAGE_S, 2 * OUTAGE_S)), long=[("scheduled", OUTAGE_S)])
)
def test_one_instance_works_after_a_restart_that_outlasts_the_lease(name, outage_s, tmp_path, stack):
    """In the longer outage, the client also gives up the znode of a holder that has not returned."""
    assert run_restart(name, outage_s, tmp_path, stack) == []


@pytest.mark.nightly
def test_retry_beside_a_scheduler_fails_the_partition_check(tmp_path, stack):
    assert {step.instance for step in run_partition("retry-beside-scheduler", tmp_path, stack)} == {"one"}


@pytest.mark.nightly
def test_retry_in_the_loop_fails_the_ctrl_c_check(tmp_path, stack):
    deployment = begin_outage("retry-in-loop", tmp_path, stack)
    assert not deployment.press_ctrl_c(EXIT_TIMEOUT_S)
    assert deployment.press_ctrl_c(EXIT_TIMEOUT_S)


@pytest.mark.nightly
def test_retry_before_the_shutdown_fails_the_restart_check(tmp_path, stack):
    assert {step.instance for step in run_restart("retry-before-shutdown", 2 * OUTAGE_S, tmp_path, stack)} == {"one"}


@pytest.mark.completeness
def test_every_example_that_holds_something_is_listed():
    holds = re.compile(r"\b(\w*Lock|Semaphore|Election|Partition|Schedule)\(|Queue\(.*\.(run|taken)")
    found = {name for name, text in PROGRAMS.items() if name and not name.startswith("test_") and holds.search(text)}
    assert found == {example.program for example in HOLDERS.values()}
    assert all(compile(build_program(name), name, "exec") for name in RUNNABLE if name != "settings")
