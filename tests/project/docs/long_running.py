"""The long-running examples of the manual, and the processes and servers with which tests run them."""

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
from tests.kit.relays import SilenceableRelay
from tests.project.docs.pages import PAGES, ROOT, blocks, file_name
from tests.project.docs.user import fetch
from trioquorum.client.blocking import Client, Queue
from trioquorum.testing import ZooKeeper

PROGRAMS = {file_name(program): program for page in PAGES for program in blocks(page, "python")}
WITHIN_S = 60
OUTAGE_S = 12
"""Longer than the default timeouts of a session and of a request."""
PARTITION_S = 20
"""Long enough for a call in flight to fail, and for its retry to time out while it waits for a connection."""


def send_job(run):
    Queue(run.operator, "/jobs").put(b"job")


def change_settings(run):
    run.operator.retry(run.operator.ensure, "/settings")
    run.operator.retry(run.operator.set, "/settings", b"{}")


def send_order(run):
    """Send an order, but only if the service has seen the latest setting and, if it reports that, leads."""
    status, limit = fetch(run.port, "/status"), str(run.count_steps())
    if status and status["limit"] == limit and status.get("leads", True):
        fetch(run.port, "/orders/7", "POST")
    run.operator.retry(run.operator.ensure, "/settings/limit")
    run.operator.retry(run.operator.set, "/settings/limit", limit.encode())


def send_task(name, *arguments):
    def send(run):
        run.operator.retry(run.operator.ensure, "/accounts/7")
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
    "flask-leader": Example("web.py", GUNICORN, "client.ensure(", False, "/scheduler"),
    "celery": Example("tasks.py", CELERY.format("tasks"), "balance = ", False, "", send_task("tasks.withdraw", 7, 1)),
    "celery-skipping": Example(
        "skipping.py", CELERY.format("skipping"), 'return "rebuilt"', False, "", send_task("skipping.rebuild_index")
    ),
    "cluster": Example("service.py", "service.py", 'print("leading', True, "/leader"),
    "election": Example("leader.py", "leader.py one", "with contextlib.suppress(Conn", True, "/leader"),
    "scheduled": Example("scheduled.py", "scheduled.py", 'print("reporting', False, "/scheduler"),
    "schedule": Example("invoices.py", "invoices.py", 'print(f"billing', False),
    "queue": Example("consumer.py", "consumer.py", "client.retry(client.set", False, "", send_job),
    "shards": Example("shards.py", "shards.py one", "time.sleep(", True, "/shards/party"),
    "settings": Example("settings.py", "settings.py", 'print("limit', False, "", change_settings),
    "discovery": Example("register.py", "register.py 10.0.0.1:8000", "time.sleep(", True, "/services/api"),
    "tutorial": Example("worker.py", "worker.py", 'print("leading', True, "/leader"),
    "async": Example("async_worker.py", "async_worker.py", "await client.retry(client.set", True, "/locks/feeds"),
}
FAULTS = ("error", "connection-loss", "lost-session", "outage")
ENSEMBLE_FAULTS = ("rolling-restart", "killed-leader", "partition")
LOCK_PER_REQUEST = ("fastapi", "flask", "celery-skipping")
"""The examples that have no loop. Their only client calls are those of the lock that each request takes."""
WITHOUT_CLIENT_CALLS = (*LOCK_PER_REQUEST, "schedule")
"""The examples whose only client calls are those of a recipe."""

FASTER = {"invoices.py": ('"0 3 * * *", zone="Europe/Berlin"', "1")}
CLIENT_CALL = re.compile(
    r"(?m)^( +)((?:await |data, stat = )?client\.(?:retry\(\w+\.)?(?:get|set|create|commit|transaction)\b.*)"
)


def add_hook(example):
    """Return the example's program, with a step in its work, and a loop around its own client call."""
    program = PROGRAMS[example.program].replace(*FASTER.get(example.program, ("", "")))
    program, is_async = re.subn(r"async def (main|lifespan)\(.*\n", r"\g<0>    global client\n", program)
    call = "await faults.async_step(client)" if is_async else "faults.step(client)"
    program, count = re.subn(rf"(?m)^( +){re.escape(example.work)}", rf"\1{call}\n\g<0>", program)
    assert count == 1
    program = CLIENT_CALL.sub(r"\1for _ in faults.repeat_while_busy(): \2", program)
    return f"from tests.project.docs import faults\n{program}"


def kill_group(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


class Run:
    """One process of an example, with test servers. With ``has_relays``, it can be partitioned from them."""

    def __init__(self, directory, stack, zookeeper, *, has_relays=False):
        self.directory, self.stack, self.zookeeper = directory, stack, zookeeper
        ports = re.findall(r":(\d+)", zookeeper.hosts) if has_relays else []
        self.relays = [stack.enter_context(SilenceableRelay(int(port))) for port in ports]
        self.hosts = ",".join(relay.hosts for relay in self.relays) or zookeeper.hosts
        (self.port,) = free_ports(1)
        (directory / "steps").touch()
        (broker := directory / "broker").mkdir()
        folders = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), str(broker))
        self.celery_config = {"broker_url": "filesystem://", "broker_transport_options": folders}
        (directory / "config.py").write_text(f"globals().update({json.dumps(self.celery_config)})")
        self.env = os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT / 'transports'}", "HOME": str(directory)}
        self.env |= {"ZOOKEEPER_HOSTS": self.hosts, "CELERY_CONFIG_MODULE": "config", "C_FORCE_ROOT": "1"}
        self.connect()

    def connect(self):
        self.operator = self.stack.enter_context(Client(self.zookeeper.hosts))
        self.zookeeper.load({"/app/stock": "50"})

    def start(self, command, edited_programs):
        for name, program in (PROGRAMS | edited_programs).items():
            if name and not name.startswith("test_"):
                text = re.sub(r"127\.0\.0\.1:2181[\d.:,]*", self.hosts, program)
                (self.directory / name).write_text(text)
        self.process = self.spawn(*command.format(port=self.port).split())

    def spawn(self, *words):
        process = subprocess.Popen([sys.executable, *words], cwd=self.directory, env=self.env, start_new_session=True)
        self.stack.enter_context(process)
        self.stack.callback(kill_group, process)
        return process

    def list_steps(self):
        """Return the session of each step that the example has taken."""
        return [int(session) for session in (self.directory / "steps").read_text().split()]

    def count_steps(self):
        return len(self.list_steps())

    def has_children(self, path):
        return (stat := self.operator.retry(self.operator.exists, path)) and stat.num_children > 0

    def expire(self, session):
        self.zookeeper.expire(session)

    def stop_servers(self):
        self.zookeeper.crash()

    def start_servers(self):
        self.zookeeper.start()

    def interrupt_service(self):
        self.stop_servers()
        time.sleep(OUTAGE_S)
        self.start_servers()

    def restart_servers(self):
        leader = self.zookeeper.leader
        for peer in sorted(self.zookeeper.peers, key=lambda peer: peer == leader):
            self.zookeeper.stop(peer)
            self.zookeeper.start(peer)

    def kill_leader(self):
        self.zookeeper.crash(old_leader := self.zookeeper.leader)
        assert self.zookeeper.leader != old_leader

    def cut_off(self):
        for relay in self.relays:
            relay.silence()

    def partition(self, session):
        self.cut_off()
        time.sleep(PARTITION_S)
        with suppress(ValueError):  # The session still exists only if an overload has slowed the servers' clock.
            self.expire(session)
        for relay in self.relays:
            relay.heal()

    def inject(self, fault):
        """Cause a fault of the servers or the network. Return the example's session if the fault has ended it."""
        if end_session := {"lost-session": self.expire, "partition": self.partition}.get(fault):
            end_session(session := self.list_steps()[-1])
            return session
        faults = {
            "outage": self.interrupt_service,
            "rolling-restart": self.restart_servers,
            "killed-leader": self.kill_leader,
        }
        faults[fault]()
        return None


MEMBER = """
import contextlib, os, signal, sys, time, trioquorum

signal.signal(signal.SIGTERM, signal.default_int_handler)
me = sys.argv[1]
cluster = trioquorum.cluster(me, os.environ["MEMBERS"], me[-5:], secret="example", found_with_all=False)
with contextlib.suppress(KeyboardInterrupt), cluster:
    time.sleep(3600)
"""


class ClusterRun(Run):
    """One instance of an embedded cluster. The other two members only run servers, and the operator is no member."""

    def connect(self):
        outsider, *members = [f"127.0.0.1:{port}" for port in free_ports(4)]
        self.env |= {"ME": members[0], "MEMBERS": ",".join(members), "SECRET": "example"}
        self.others = {address: self.spawn("-c", MEMBER, address) for address in members[1:]}
        self.cluster = trioquorum.cluster(outsider, members, self.directory / "operator", secret="example")
        self.operator = self.stack.enter_context(self.cluster)
        self.wait_for_other_leader()  # The example joins later, so that it survives a killed leader.

    def wait_for_other_leader(self):
        return wait_until("another member leads", lambda: self.others.get(self.cluster.status().leader), WITHIN_S)

    def wait_for_role(self, address, *roles):
        def has_role():
            return any(it.address == address and it.role in roles for it in self.cluster.status().members)

        wait_until(f"{address} is one of {roles}", has_role, WITHIN_S)

    def signal_others(self, number):
        for member in self.others.values():
            member.send_signal(number)

    def expire(self, _session):
        self.process.send_signal(signal.SIGSTOP)
        wait_until("the session expires", lambda: not self.has_children("/leader"), WITHIN_S)
        self.process.send_signal(signal.SIGCONT)

    def stop_servers(self):
        self.signal_others(signal.SIGTERM)

    def start_servers(self):
        self.others = {address: self.spawn("-c", MEMBER, address) for address in self.others}

    def restart_servers(self):
        for address, member in self.others.items():
            member.terminate()
            assert member.wait(WITHIN_S) == 0
            self.wait_for_role(address, "unknown")
            self.others[address] = self.spawn("-c", MEMBER, address)
            self.wait_for_role(address, "leader", "follower")

    def kill_leader(self):
        self.wait_for_role(self.env["ME"], "leader", "follower")
        if self.cluster.status().leader == self.env["ME"]:  # An overload has caused an election.
            self.expire(None)
        leader = self.wait_for_other_leader()
        leader.kill()
        leader.wait(WITHIN_S)

    def cut_off(self):
        """Pause each side in turn, so that the other sees the silence of a partition. The example stays paused.

        A relay cannot separate the members, because each listens on the address that the others dial.
        """
        self.signal_others(signal.SIGSTOP)
        time.sleep(PARTITION_S)
        self.process.send_signal(signal.SIGSTOP)
        self.signal_others(signal.SIGCONT)

    def partition(self, session):
        self.cut_off()
        self.expire(session)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def prepare_run(name, fault, directory, stack):
    """Start the servers that the example and the fault need."""
    if name == "cluster":
        return ClusterRun(directory, stack, stack.enter_context(ZooKeeper()))
    zookeeper = stack.enter_context(ZooKeeper(3 if fault in ENSEMBLE_FAULTS else 1))
    return Run(directory, stack, zookeeper, has_relays=fault == "partition")
