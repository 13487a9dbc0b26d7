"""After a fault, every long-running example of the manual either works again or exits. None stays alive and idle.

An example runs as its page prints it, under its real framework, with one added call in its work (``faults.py``).
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from typing import NamedTuple

import pytest

import trioquorum
from tests.kit.launcher import free_ports, wait_until
from tests.kit.samples import sample
from tests.project.docs.pages import PAGES, ROOT, blocks, file_name, read
from tests.project.docs.user import fetch
from trioquorum.client.blocking import Client, Queue

PROGRAMS = {file_name(program): program for page in PAGES for program in blocks(page, "python")}
WITHIN_S = 60
OUTAGE_S = 12
"""Longer than the default timeouts of a session and of a request."""


def send_job(run):
    Queue(run.operator, "/jobs").put(b"job")


def change_settings(run):
    run.operator.ensure("/settings")
    run.operator.retry(run.operator.set, "/settings", b"{}")


def send_order(run):
    """Send an order, but only if the service has seen the latest setting and, if it reports that, leads."""
    status, limit = fetch(run.port, "/status"), str(run.count_steps())
    if status and status["limit"] == limit and status.get("leads", True):
        fetch(run.port, "/orders/7", "POST")
    run.operator.ensure("/settings/limit")
    run.operator.retry(run.operator.set, "/settings/limit", limit.encode())


def send_task(name, *arguments):
    def send(run):
        run.operator.ensure("/accounts/7")
        run.operator.retry(run.operator.set, "/accounts/7", b"100")
        with pytest.importorskip("celery").Celery(set_as_current=False) as app:
            app.config_from_object(run.celery_config)
            app.send_task(name, arguments)

    return send


class Example(NamedTuple):
    program: str
    command: str
    work: str
    """The start of a line in the example's work. The hook is inserted before that line."""
    exits_on_error: bool
    ephemeral_parent: str = ""
    """The znode below which a working example has an ephemeral znode."""
    request_work: object = None
    """A function that gives the example something to do."""


UVICORN = "-m uvicorn --log-level warning --port {port}"
GUNICORN = "-m gunicorn web:app --bind 127.0.0.1:{port}"
CELERY = "-m celery -A {} worker --concurrency 1 --without-mingle --without-gossip"
EXAMPLES = {
    "fastapi": Example("api.py", f"{UVICORN} api:app", 'return {"token"', False, "/api-leader", send_order),
    "fastapi-leader": Example("background.py", f"{UVICORN} background:app", 'print("sweeping', False, "/sweeper"),
    "flask": Example("web.py", GUNICORN, 'return {"token"', False, "", send_order),
    "flask-leader": Example("web.py", GUNICORN, "client.create(", False, "/scheduler"),
    "celery": Example("tasks.py", CELERY.format("tasks"), "client.set(", False, "", send_task("tasks.withdraw", 7, 1)),
    "celery-skipping": Example(
        "skipping.py", CELERY.format("skipping"), 'return "rebuilt"', False, "", send_task("skipping.rebuild_index")
    ),
    "cluster": Example("service.py", "service.py", 'print("leading', True, "/leader"),
    "election": Example("leader.py", "leader.py one", "term.sleep(", True, "/leader"),
    "beat": Example("beat.py", "beat.py", "delay = ", True, "/beat"),
    "queue": Example("consumer.py", "consumer.py", 'print("done', True, "", send_job),
    "shards": Example("shards.py", "shards.py one", "client.retry(client.set", True, "/shards/party"),
    "settings": Example("settings.py", "settings.py", 'print("limit', False, "", change_settings),
    "discovery": Example("register.py", "register.py 10.0.0.1:8000", "time.sleep(", True, "/services/api"),
    "tutorial": Example("worker.py", "worker.py", 'print("leading', True, "/leader"),
}
FAULTS = ("error", "connection-loss", "lost-session", "outage")

FASTER = {
    "beat.py": ('"schedule": 60', '"schedule": 0.2'),
    "register.py": ("time.sleep(3600)", "while True:\n            time.sleep(0.2)"),
}


def add_hook(example):
    """Return the example's program, with a call of the hook in its work."""
    program = PROGRAMS[example.program].replace(*FASTER.get(example.program, ("", "")))
    program, is_async = re.subn(r"async def (main|lifespan)\(.*\n", r"\g<0>    global client\n", program)
    call = "await faults.async_step(client)" if is_async else "faults.step(client)"
    program, count = re.subn(rf"(?m)^( +){re.escape(example.work)}", rf"\1{call}\n\g<0>", program)
    assert count == 1
    return f"from tests.project.docs import faults\n{program}"


class Run:
    """One process of an example, with a test server."""

    def __init__(self, directory, stack, zookeeper):
        self.directory, self.stack, self.zookeeper = directory, stack, zookeeper
        (self.port,) = free_ports(1)
        (directory / "steps").touch()
        (broker := directory / "broker").mkdir()
        folders = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), str(broker))
        self.celery_config = {"broker_url": "filesystem://", "broker_transport_options": folders}
        (directory / "config.py").write_text(f"globals().update({json.dumps(self.celery_config)})")
        self.env = os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT / 'transports'}", "HOME": str(directory)}
        self.env |= {"ZOOKEEPER_HOSTS": zookeeper.hosts, "CELERY_CONFIG_MODULE": "config", "C_FORCE_ROOT": "1"}
        self.connect()

    def connect(self):
        self.operator = self.stack.enter_context(Client(self.zookeeper.hosts))

    def start(self, command, edited_programs):
        for name, program in (PROGRAMS | edited_programs).items():
            if name and not name.startswith("test_"):
                text = re.sub(r"127\.0\.0\.1:2181[\d.:,]*", self.zookeeper.hosts, program)
                (self.directory / name).write_text(text)
        words = [sys.executable, *command.format(port=self.port).split()]
        process = subprocess.Popen(words, cwd=self.directory, env=self.env, start_new_session=True)
        self.process = self.stack.enter_context(process)
        self.stack.callback(self.kill)

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def list_steps(self):
        """Return the session of each step that the example has taken."""
        return [int(session) for session in (self.directory / "steps").read_text().split()]

    def count_steps(self):
        return len(self.list_steps())

    def has_children(self, path):
        return (stat := self.operator.retry(self.operator.exists, path)) and stat.num_children > 0

    def expire(self, session):
        self.zookeeper.expire(session)

    def interrupt_service(self):
        self.zookeeper.crash()
        time.sleep(OUTAGE_S)
        self.zookeeper.start()


class ClusterRun(Run):
    """One instance of an embedded cluster, whose other two members run in the test's process."""

    def connect(self):
        me, *others = members = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.env |= {"ME": me, "MEMBERS": ",".join(members), "SECRET": "example"}
        self.others = [trioquorum.cluster(it, members, self.directory / it[-5:], secret="example") for it in others]
        self.operator, _ = (self.stack.enter_context(member) for member in self.others)

    def expire(self, _session):
        self.process.send_signal(signal.SIGSTOP)
        wait_until("the session expires", lambda: not self.has_children("/leader"), WITHIN_S)
        self.process.send_signal(signal.SIGCONT)

    def interrupt_service(self):
        for member in self.others:
            member.close()
        time.sleep(OUTAGE_S)
        self.operator, _ = (member.start() for member in self.others)


def wait_while_alive(run, example, what, holds):
    """Request work until ``holds()`` is true, or the example has exited."""

    def poll():
        if run.process.poll() is not None or holds():
            return True
        if example.request_work:
            example.request_work(run)
            time.sleep(0.3)
        return False

    wait_until(f"the example {what} or exits", poll, WITHIN_S)


def wait_for_work(run, example, lost_session=None):
    """Wait for two more steps, which must not be in ``lost_session``, or for the example's exit."""
    before = run.count_steps()

    def is_working():
        steps = [session for session in run.list_steps()[before:] if session != lost_session]
        return len(steps) >= 2 and (not example.ephemeral_parent or run.has_children(example.ephemeral_parent))

    wait_while_alive(run, example, "works", is_working)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("name", "fault"),
    sample(
        [(name, fault) for name in EXAMPLES for fault in FAULTS],
        long=[("fastapi-leader", "connection-loss"), ("discovery", "lost-session"), ("shards", "error")],
    ),
)
def test_example_survives_or_exits(name, fault, tmp_path, zookeeper, stack):
    example = EXAMPLES[name]
    if framework := re.search("uvicorn|gunicorn|celery", example.command + PROGRAMS[example.program]):
        pytest.importorskip(framework[0])
    run = (ClusterRun if name == "cluster" else Run)(tmp_path, stack, zookeeper)
    run.start(example.command, {example.program: add_hook(example)})
    wait_for_work(run, example)
    assert run.process.poll() is None

    lost_session = None
    if fault == "lost-session":
        run.expire(lost_session := run.list_steps()[-1])
    elif fault == "outage":
        run.interrupt_service()
    else:
        (tmp_path / fault).touch()
        wait_while_alive(run, example, "meets the fault", lambda: not (tmp_path / fault).exists())
        assert not (tmp_path / fault).exists()
        if example.exits_on_error:
            assert run.process.wait(WITHIN_S) == 1
            return
    wait_for_work(run, example, lost_session)
    assert run.process.poll() is None


@pytest.mark.realtime
@pytest.mark.parametrize("fault", sample(["error", "lost-session", "outage"], long=0))
def test_single_watch_ends(fault, tmp_path, zookeeper, stack):
    """The tutorial's ``watch.py`` waits for one change, so it must exit after that change whatever preceded it."""
    example = Example("watch.py", "watch.py", "changed.wait()", True)
    zookeeper.load({"/app/stock": "50"})
    run = Run(tmp_path, stack, zookeeper)
    run.start(example.command, {example.program: add_hook(example)})
    (session,) = wait_until("the example waits", run.list_steps, WITHIN_S)
    if fault == "lost-session":
        run.expire(session)
    elif fault == "outage":
        run.interrupt_service()
    zookeeper.load({"/app/stock": "not a number" if fault == "error" else "100"})
    assert run.process.wait(WITHIN_S) == (1 if fault == "error" else 0)


@pytest.mark.completeness
def test_every_long_running_example_is_listed():
    keeps_running = re.compile(r"\bwhile |\)\.run\(|\.wait\(\)|sleep\(\d{3}|sleep_forever|\bapp\b ?[=.,]")
    programs = [program for page in PAGES if "/api/" not in page for program in blocks(page, "python")]
    found = {file_name(program) for program in programs if keeps_running.search(program)}
    assert found == {example.program for example in EXAMPLES.values()} | {"watch.py"}
    assert [page for page in PAGES if "/api/" in page and re.search("while True|sleep_forever", read(page))] == []
