"""Every recipe, on Trio, asyncio and threads, under every fault, judged by a witness outside the clients.

For most faults, three subject processes (one per backend) hold or follow every recipe, a rival process waits for all
of them, and this process injects the fault and judges their common log. Lost replies and missing permissions are tried
on one complete use of each recipe, and judged by the server's tree.
"""

import inspect
import json
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count, pairwise

import pytest

from tests.ageing.workload import find_recipe_names
from tests.client import cells
from tests.client.cells import BACKENDS, CACHES, EXCLUSIVE, PERIODIC, QUEUES, SHARED, run_on, use
from tests.kit.launcher import wait_until
from tests.kit.samples import sample
from trioquorum.client import Acl, Code, Perm, RequestFailed, blocking
from trioquorum.testing import ZooKeeper

pytestmark = pytest.mark.realtime

SETTINGS = {"tick_time_ms": 200, "sync_limit_ticks": 20, "max_session_timeout_ms": 60_000}
SHORT_MS, LONG_MS = 3_000, 30_000
"""Session timeouts for faults that must outlast a session, and for those that must not."""

WITHIN_S = 40


def paths(names):
    return [f"/{backend}/{name}" for backend in BACKENDS for name in names]


class Scenario:
    """An ensemble, the subjects, the rival, and their log."""

    def __init__(self, stack, folder, session_ms):
        self.zookeeper = stack.enter_context(ZooKeeper(3, SETTINGS))
        self.follower = next(peer for peer in self.zookeeper.peers if peer != self.zookeeper.leader)
        self.others = [peer for peer in self.zookeeper.peers if peer != self.follower]
        self.operator = stack.enter_context(blocking.Client(self.zookeeper.address(self.zookeeper.leader)))
        self.stack, self.log = stack, folder / "witness"
        self.log.touch()
        for path in paths((*CACHES, "barrier")):
            self.operator.create(path, b"old", parents=True)
        for path in paths(QUEUES):
            blocking.Queue(self.operator, path).put_all([b"first"])
        hosts = self.zookeeper.address(self.follower)
        self.subjects = [self.start("subject", backend, hosts, session_ms) for backend in BACKENDS]
        self.wait("subject", "in", EXCLUSIVE)
        self.wait("subject", "ready", (*SHARED, *PERIODIC))
        self.rival = self.start("rival", "trio", ",".join(map(self.zookeeper.address, self.others)), LONG_MS)
        self.wait("rival", "ready", ["timed_lease"])

    def start(self, *arguments):
        command = [sys.executable, "-W", "ignore", cells.__file__, *map(str, arguments), self.log]
        process = self.stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, text=True, bufsize=1))
        self.stack.callback(process.kill)
        return process

    def tell(self, command, *processes):
        for process in processes or self.subjects:
            process.stdin.write(f"{command}\n")

    def events(self, role=None, event=None, cell=None):
        found = map(json.loads, self.log.read_text().split("\n")[:-1])
        wanted = {"role": role, "event": event, "cell": cell}
        return [each for each in found if all(value in (None, each[key]) for key, value in wanted.items())]

    def wait(self, role, event, names):
        deadline = time.monotonic() + WITHIN_S
        while missing := set(paths(names)) - {each["cell"] for each in self.events(role, event)}:
            assert time.monotonic() < deadline, f"too slow: no {event} of the {role} in {sorted(missing)}"
            time.sleep(0.1)

    def change_cached_znodes(self):
        for path in paths(CACHES):
            self.operator.retry(self.operator.set, path, b"new")
        return time.monotonic()

    def release(self, *, closed):
        """Let everything finish. A queue whose entry was consumed gets a second one, so that both roles have a turn."""
        self.change_cached_znodes()
        self.released_at = time.monotonic()
        self.tell("release", *self.subjects, *([] if closed else [self.rival]))
        for path in paths(["barrier"]):
            blocking.Barrier(self.operator, path).open()
        self.wait("subject", "out", EXCLUSIVE)
        for path in paths(QUEUES):
            blocking.Queue(self.operator, path).put(b"second")
        self.wait("rival", "end", EXCLUSIVE)
        self.wait("subject", "end", (*EXCLUSIVE, *SHARED, *PERIODIC))


# Faults. Each returns what the holders must have experienced: "kept", "lost" or "closed".


def partitioned_follower(scenario):
    scenario.zookeeper.partition([scenario.follower], scenario.others)
    scenario.wait("rival", "in", EXCLUSIVE)
    scenario.zookeeper.heal()
    return "lost"


def servers_away_briefly(scenario):
    scenario.zookeeper.stop()
    scenario.zookeeper.start()
    return "kept"


def servers_away_for_longer_than_a_session(scenario):
    """The sessions survive, so code that cannot be cancelled must keep its znodes."""
    scenario.tell("linger")
    scenario.wait("subject", "lingering", EXCLUSIVE)
    scenario.zookeeper.stop()
    time.sleep(1.2 * SHORT_MS / 1000)
    scenario.zookeeper.start()
    time.sleep(2)  # Time for a client to delete a znode too early.
    return "lost"


def paused_process(scenario):
    for process in scenario.subjects:
        process.send_signal(signal.SIGSTOP)
    scenario.wait("rival", "in", EXCLUSIVE)
    scenario.changed_at = scenario.change_cached_znodes()
    for process in scenario.subjects:
        process.send_signal(signal.SIGCONT)
    return "lost"


def fork(scenario):
    scenario.change_cached_znodes()
    scenario.tell("fork")
    scenario.wait("subject", "child", ["forks"])
    for child in scenario.events(event="child"):
        assert len(child["statuses"]) == len(EXCLUSIVE) + len(CACHES)
        assert {cell: status for cell, status in child["statuses"].items() if status not in (False, "new")} == {}
    return "kept"


def failing_callback(scenario):
    """Every subject's ``on_state`` and ``on_change`` raise on each call."""
    scenario.change_cached_znodes()
    scenario.wait("subject", "current", CACHES)
    return "kept"


def deleted_znode(scenario):
    owners = {scenario.operator.exists(path).ephemeral_owner for path in members_of(scenario)}
    for path in scenario.zookeeper.tree():
        with suppress(RequestFailed):  # Its owner may have deleted it meanwhile.
            if scenario.operator.get(path)[1].ephemeral_owner in owners:
                scenario.operator.delete(path)
    scenario.wait("subject", "out", EXCLUSIVE)
    return "lost"


def members_of(scenario):
    return [f"{path}/{name}" for path in paths(["members"]) for name in scenario.operator.get_children(path)]


def close_from_outside(scenario):
    scenario.tell("linger")
    scenario.wait("subject", "lingering", EXCLUSIVE)
    scenario.tell("close outside")
    scenario.wait("subject", "closing", ["closes"])
    time.sleep(1.5)  # Time for a client to delete a znode too early.
    return "closed"


def close_from_inside(scenario):
    scenario.tell("close inside")
    scenario.wait("subject", "out", set(EXCLUSIVE) - set(QUEUES))
    return "closed"


FAULTS = {
    partitioned_follower: SHORT_MS,
    servers_away_briefly: LONG_MS,
    servers_away_for_longer_than_a_session: SHORT_MS,
    paused_process: SHORT_MS,
    fork: LONG_MS,
    failing_callback: LONG_MS,
    deleted_znode: LONG_MS,
    close_from_outside: LONG_MS,
    close_from_inside: LONG_MS,
}


def judge_holders(scenario, fault, outcome, path):
    events = scenario.events(cell=path)
    entered = [each for each in events if each["event"] == "in"]
    assert {each["role"] for each in entered} == {"subject", "rival"}
    assert all(before["token"] < after["token"] for before, after in pairwise(entered)), "tokens must rise"
    out = next(each for each in events if (each["role"], each["event"]) == ("subject", "out"))
    if fault is not deleted_znode:  # The holder and its successor learn of a deletion at the same moment.
        until = out["believed"] if fault is paused_process else out["at"]
        assert until < entered[1]["at"], "two holders at once"
    is_job = path.rpartition("/")[2] in QUEUES
    if outcome == "kept":
        assert not out["lost"]
        assert out["at"] > scenario.released_at
    elif not (is_job and outcome == "closed" and path.startswith("/threads")):  # Such a job may finish.
        assert out["lost"]
    if is_job:
        finished = sum(each["event"] == "finished" for each in events)
        wait_until("finished jobs are consumed", lambda: blocking.Queue(scenario.operator, path).size() == 2 - finished)


def judge_shared(scenario, outcome, path):
    name, events = path.rpartition("/")[2], scenario.events("subject", cell=path)
    seen, operator = Counter(each["event"] for each in events), scenario.operator
    if name == "counter":
        assert seen["added"] <= blocking.Counter(operator, path).value() <= seen["adding"]
    elif name == "put":
        jobs = [int(operator.get(f"{path}/entries/{entry}")[0]) for entry in operator.get_children(f"{path}/entries")]
        assert sorted(jobs)[: seen["put"]] == list(range(seen["put"]))
        assert len(jobs) == len(set(jobs)) <= seen["put"] + seen["error"]
    if outcome == "closed":
        assert {each["code"] for each in events if each["event"] == "error"} <= {"SESSIONEXPIRED", "CONNECTIONLOSS"}
        return
    assert not seen["error"]
    if name in CACHES:
        assert not events[-2]["fresh_after_block"]
        assert events[-2]["believed"] < getattr(scenario, "changed_at", float("inf")), "stale, but fresh"
    elif name == "timed_lease":
        assert 0 < events[0]["token"] < events[1]["token"]
        assert scenario.events("rival", "ready", path)[0]["token"] is None
    elif name in ("barrier", "double_barrier"):
        assert events[1]["at"] > scenario.released_at
    elif name == "members":
        assert seen["present"]
    elif name == "schedule":
        runs = [each for each in events if each["event"] == "ran"]
        assert all(before["due"] < after["due"] for before, after in pairwise(runs)), "a due time was repeated"
        assert runs[-1]["at"] > scenario.released_at


@pytest.mark.completeness
def test_every_recipe_has_a_cell():
    constructed = re.findall(r"\br\.([A-Z]\w+)\(", inspect.getsource(cells))
    assert {*constructed, *CACHES} == find_recipe_names(), "use the new recipe in tests/client/cells.py"


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("fault", sample(FAULTS, quick=[partitioned_follower]), ids=lambda fault: fault.__name__)
@pytest.mark.timeout(180)
def test_every_recipe_on_every_backend(fault, tmp_path):
    failures = []
    with ExitStack() as stack:
        scenario = Scenario(stack, tmp_path, FAULTS[fault])
        outcome = fault(scenario)
        scenario.release(closed=outcome == "closed")
        scenario.operator.retry(scenario.operator.sync)
        for path in paths((*EXCLUSIVE, *SHARED, *PERIODIC)):
            exclusive = path.rpartition("/")[2] in EXCLUSIVE
            try:
                (partial(judge_holders, scenario, fault) if exclusive else partial(judge_shared, scenario))(
                    outcome, path
                )
            except AssertionError as error:
                error.add_note(f"{path}: {scenario.events(cell=path)}")
                failures.append(error)
        scenario.tell("exit")
        assert [process.wait(WITHIN_S) for process in scenario.subjects] == [0] * len(BACKENDS)
    if failures:
        raise ExceptionGroup("cells of the matrix failed", failures)


# One complete use of each recipe


class LossyProxy:
    """Forwards connections to a server, and cuts the connection in place of one chosen reply."""

    def __init__(self, port):
        self.countdown, self.before_cut = 0, lambda: None
        self._port, self._listener = port, socket.create_server(("127.0.0.1", 0))
        self.hosts = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                threading.Thread(target=self._replies, args=(self._listener.accept()[0],), daemon=True).start()

    def _requests(self, client, server):
        with suppress(OSError):
            while data := client.recv(65536):
                server.sendall(data)
            server.shutdown(socket.SHUT_RDWR)

    def _replies(self, client):
        with client, socket.create_connection(("127.0.0.1", self._port)) as server, suppress(OSError):
            for each in (client, server):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self._requests, args=(client, server), daemon=True).start()
            while size := server.recv(4, socket.MSG_WAITALL):
                frame = server.recv(int.from_bytes(size), socket.MSG_WAITALL)
                if int.from_bytes(frame[:4], signed=True) > 0:  # A reply to a request, not an event or a handshake.
                    self.countdown -= 1
                    if self.countdown == 0:
                        self.before_cut()
                        break
                client.sendall(size + frame)
            client.shutdown(socket.SHUT_RDWR)


@pytest.fixture(scope="module")
def server():
    with ZooKeeper() as zookeeper, blocking.Client(zookeeper.hosts) as operator:
        yield zookeeper, operator


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", sample((*EXCLUSIVE, *SHARED), quick=["lock", "put"], long=6))
@pytest.mark.parametrize("backend", BACKENDS)
def test_lost_reply_at_each_request(backend, name, server, request, monkeypatch):
    monkeypatch.setattr("trioquorum.client.connecting.dialer.RECONNECT_DELAY_MS_MIN", 0)
    monkeypatch.setattr("trioquorum.client.connector.FIRST_CHECK_S", float("inf"))
    (zookeeper, operator), proxy = server, LossyProxy(server[0].port)
    request.addfinalizer(proxy.close)

    def consume(path, done):
        with suppress(TimeoutError), blocking.Queue(operator, path).taken(timeout=0) as job:
            done.append(job)

    async def lose(api, number):
        path, done, turns = f"/{backend}-{name}-{number}", [], []
        if name in QUEUES:
            blocking.Queue(operator, path).put(b"job")
        elif name in CACHES:
            operator.create(path, b"data")
        # A consumer is quicker than the producer's retry.
        proxy.countdown, proxy.before_cut = number, partial(consume, path, done) if name == "put" else lambda: None
        try:
            await use(api, name, path, partial(turns.append, 1))
        except RequestFailed as error:
            assert (name, error.code) == ("counter", Code.CONNECTIONLOSS)  # noqa: PT017 - a retry could count twice
        was_lost, proxy.countdown = proxy.countdown <= 0, 0
        deadline = time.monotonic() + WITHIN_S
        while left := [
            *await api.do(api.client.retry(api.client.get_ephemerals)),
            *(each for each in zookeeper.tree(path) if each.endswith("-put")),
        ]:
            assert time.monotonic() < deadline, f"too slow: reply {number} lost: {left} are left"
            await api.sleep(0.01)
        assert len(turns) == (name in EXCLUSIVE)
        if name == "put":
            assert len(done) + blocking.Queue(operator, path).size() == 1
        elif name in QUEUES:
            assert blocking.Queue(operator, path).size() == 0
        elif name == "counter":
            assert blocking.Counter(operator, path).value() == 1
        return was_lost

    async def main(api):
        session = api.client.session
        for number in count(1):
            if not await lose(api, number):
                assert (api.client.session, number > 2) == (session, True)
                return

    run_on(backend, proxy.hosts, main, session_timeout_ms=LONG_MS)


@pytest.mark.parametrize("backend", BACKENDS)
def test_missing_permission(backend, server):
    zookeeper, operator = server
    denied = operator.create(f"/denied-{backend}", acl=[Acl(Perm.ADMIN, "world", "anyone")])

    async def main(api):
        for name in (*EXCLUSIVE, *SHARED):
            with pytest.raises(RequestFailed, match=f"NOAUTH: {denied}"):
                await use(api, name, denied if name in CACHES else f"{denied}/{name}")
        await use(api, "lock", f"/allowed-{backend}")
        assert await api.do(api.client.get_ephemerals()) == []

    run_on(backend, zookeeper.hosts, main)
