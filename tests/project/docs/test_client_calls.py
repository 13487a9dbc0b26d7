"""Runs the code of every row of the kazoo migration table, as it stands on the page, and checks its effect."""

import ast
import os
import queue
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import trioquorum.client
from tests.kit.launcher import WITHIN_S
from tests.project.docs.pages import read
from trioquorum.client import Acl, Code, Perm, RequestFailed, State, TimedOut, TransactionFailed, blocking
from trioquorum.testing import ZooKeeper

pytestmark = pytest.mark.realtime


CELLS = [line.split(" | ") for line in read("ops/docs/client-calls.md").splitlines() if line.startswith("| ")][1:]
ROWS = {kazoo.removeprefix("| "): re.findall("`(.*?)`", ours) for kazoo, ours, *_ in CELLS}
CHECKS = {}


def row(start):
    """Register the check of the one row whose kazoo column begins with ``start``."""

    def register(check):
        (found,) = (each for each in ROWS if each.startswith(f"`{start}"))
        CHECKS[found] = check
        return check

    return register


class Program:
    """The namespace of a program that copies one row. ``calls`` receives the arguments of its ``function``."""

    def __init__(self, snippets, zookeeper, client):
        self.zookeeper, self.path, self.calls = zookeeper, f"/{os.urandom(6).hex()}", queue.SimpleQueue()
        self.unused = set(snippets)
        self._snippets = snippets
        self.names = {name: getattr(blocking, name) for name in blocking.__all__}
        self.names |= {name: getattr(trioquorum.client, name) for name in ("State", "NoNodeError")}
        self.names |= {"client": client, "hosts": zookeeper.hosts, "path": self.path, "data": b"data", "name": "ann"}
        self.names["function"] = lambda *args: self.calls.put(args)

    @property
    def client(self):
        return self.names["client"]

    def run(self, index, body=None, **names):
        """Run a snippet, with a call of ``body`` for its ``...``; return the value of the expression or of ``body``."""
        snippet, results = self._snippets[index], []
        self.unused.discard(snippet)
        self.names |= names
        source = snippet.replace("...", "body()")
        mode = "eval" if isinstance(ast.parse(source).body[0], ast.Expr) else "exec"
        scope = self.names if body is None else self.names | {"body": lambda: results.append(body(scope))}
        value = eval(compile(source, snippet, mode, ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), scope)
        return value if body is None else results.pop()

    def wait_for_call(self, matches):
        """Wait until ``function`` is called with arguments that ``matches`` accepts."""
        while not matches(*self.calls.get(timeout=WITHIN_S)):
            pass


@pytest.fixture(scope="module")
def zookeeper():
    with ZooKeeper() as server:
        yield server


@pytest.mark.slow
@pytest.mark.parametrize("kazoo", ROWS)
def test_row_works_as_shown(zookeeper, kazoo):
    assert kazoo in CHECKS, "this row has no check"
    with blocking.Client(zookeeper.hosts) as client:
        program = Program(ROWS[kazoo], zookeeper, client)
        assert program.unused, "this row shows no code"
        CHECKS[kazoo](program)
    assert not program.unused


@row("KazooClient")
def constructor(p):
    p.run(0)
    with p.client:
        assert p.client.session_timeout_ms == 10_000


@row("start()")
def start_and_close(p):
    p.run(0, client=blocking.Client(p.zookeeper.hosts))
    p.client.create(p.path, ephemeral=True)
    p.run(1)
    assert p.client.state is State.CLOSED
    assert p.run(2, lambda names: names["client"].exists(p.path)) is None


@row("add_listener")
def listeners(p):
    def expire(_):
        p.zookeeper.expire(p.client)
        p.wait_for_call(lambda state: state is State.EXPIRED)

    p.run(1, expire)
    p.calls = queue.SimpleQueue()
    p.run(0)
    with p.client:
        expire(None)


@row("SUSPENDED")
def states(p):
    with p.client.listen(p.calls.put):
        p.zookeeper.expire(p.client)
        assert [p.calls.get(timeout=WITHIN_S) for _ in range(3)] == [p.run(0), p.run(1), p.run(2)]


@row("create(path, data, makepath")
def create_with_parents(p):
    assert p.client.get(p.run(0, path=f"{p.path}/a/b"))[0] == b"data"


@row("create(path, include_data")
def create_with_stat(p):
    assert p.run(0) == (p.path, p.client.exists(p.path))


@row("ensure_path")
def ensure(p):
    for _ in range(2):
        p.run(0, path=f"{p.path}/a")
        assert p.client.get_children(p.path) == ["a"]


@row("delete")
def delete(p):
    p.client.ensure(f"{p.path}/a/b")
    p.run(0)
    assert p.client.exists(p.path) is None


@row("set`")
def plain_calls(p):
    p.client.ensure(f"{p.path}/a")
    stat = p.run(0)
    assert [p.run(index) for index in range(1, 5)] == [(b"data", stat), stat, ["a"], None]


@row("get_children")
def children_with_stat(p):
    p.client.ensure(f"{p.path}/a")
    assert p.run(0) == (["a"], p.client.exists(p.path))


@row("set_acls")
def acls(p):
    p.client.create(p.path)
    acl = [Acl(Perm.READ, "world", "anyone")]
    stat = p.run(0, acl=acl)
    assert p.run(1) == (acl, stat)


@row("add_auth")
def add_auth(p):
    p.run(0)
    assert ("digest", "ann") in [(each.scheme, each.user) for each in p.client.who_am_i()]


@row("default_acl")
def default_acl(p):
    p.run(0, acl=(acl := [Acl(Perm.READ, "world", "anyone")]))
    with p.client as client:
        assert client.get_acl(client.create(p.path))[0] == acl


@row("reconfig")
def reconfig(p):
    settings = {"reconfig_enabled": True, "auth": {"skip_acl": True}}
    with ZooKeeper(5, settings) as five, blocking.Client(five.address(1)) as client:
        with suppress(trioquorum.client.ConnectionLoss):  # The leader may be among those that leave.
            p.run(0, client=client)
        client.retry(client.sync)
        assert re.findall(r"server\.(\d)", client.retry(client.get_config)[0]) == ["1", "2", "3"]


@row("set_hosts")
def set_hosts(p):
    with ZooKeeper() as stopped:
        client = blocking.Client(stopped.hosts, wait=False)
        stopped.stop()
        with client:
            p.run(0, client=client)
            assert client.exists("/")


@row("get_async")
def many_calls(p):
    stat = p.client.create2(p.path, b"1")[1]
    assert p.run(0, paths=[p.path] * 2) == [(b"1", stat)] * 2
    assert p.run(1) == [(b"1", stat)]


@row("retry")
def retry(p):
    p.client.create(p.path, b"1")
    assert p.run(0)[0] == b"1"


@row("transaction")
def transaction(p):
    with pytest.raises(TransactionFailed):
        p.run(0)
    p.run(1, lambda names: names["transaction"].create(p.path))
    p.run(0)
    assert p.client.get(p.path)[0] == b"data"


@row("client_id")
def properties(p):
    owner = p.client.create2(p.path, ephemeral=True)[1].ephemeral_owner
    assert [p.run(0), p.run(1), p.run(2)] == [owner, State.CONNECTED, True]
    p.client.close()
    assert [p.run(1), p.run(2)] == [State.CLOSED, False]


@row("except")
def exception(p):
    with pytest.raises(p.run(0)):
        p.client.get(p.path)


@row("DataWatch")
def data_watch(p):
    p.run(0)
    stat = p.client.create2(p.path, b"1")[1]
    p.wait_for_call(lambda path, node: (path, node.data, node.stat) == (p.path, b"1", stat))
    p.client.delete(p.path)
    p.wait_for_call(lambda path, node: (path, node) == (p.path, None))


@row("ChildrenWatch")
def children_watch(p):
    p.client.create(p.path)
    p.run(0)
    p.wait_for_call(lambda path, node: path == p.path)
    p.client.create(f"{p.path}/a", b"1")
    p.wait_for_call(lambda path, node: (path, node.data) == (f"{p.path}/a", b"1"))


@row("TreeCache")
def tree_cache(p):
    p.client.ensure(f"{p.path}/a/b")
    p.run(0)
    p.run(1)
    assert p.names["cache"].children(f"{p.path}/a") == ["b"]
    p.run(2)
    assert not p.names["cache"].fresh
    assert p.run(3, lambda names: names["cache"].fresh)


def in_thread(function, *args, **options):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args, **options).result(WITHIN_S)


def is_free(p, make_lock):
    """Return whether another client can acquire the lock that ``make_lock(client)`` returns."""

    def attempt():
        with blocking.Client(p.zookeeper.hosts) as other, suppress(TimedOut), make_lock(other).held(timeout=0):
            return True
        return False

    return in_thread(attempt)


@row("Lock(")
def lock(p):
    def make_lock(client):
        return blocking.Lock(client, p.path)

    p.run(0)
    assert p.run(1, lambda names: [each.name for each in names["lock"].contenders()]) == ["ann"]
    p.run(2)
    assert isinstance(p.names["handle"], blocking.LockHandle)
    assert (p.run(3), is_free(p, make_lock)) == (True, False)
    p.run(4)
    assert (p.run(3), is_free(p, make_lock)) == (False, True)
    with blocking.Client(p.zookeeper.hosts) as other, make_lock(other), pytest.raises(TimedOut):
        in_thread(p.run, 2)


@row("ReadLock")
def read_write_lock(p):
    def free(_):
        return [
            is_free(p, lambda client: blocking.ReadWriteLock(client, p.path).read_lock),
            is_free(p, lambda client: blocking.ReadWriteLock(client, p.path).write_lock),
        ]

    assert [p.run(0, free), p.run(1, free), free(None)] == [[True, False], [False, False], [True, True]]


@row("Semaphore")
def semaphore(p):
    def free_while_holding(count):
        if not count:
            return is_free(p, lambda client: blocking.Semaphore(client, p.path, 3))
        return in_thread(p.run, 0, lambda _: free_while_holding(count - 1))

    assert [free_while_holding(2), free_while_holding(3)] == [True, False]


@row("Election")
def election(p):
    assert p.run(0, function=lambda handle: (handle.lost, p.run(1))) == (False, ["ann"])
    assert p.run(1) == []


@row("Party")
def party(p):
    assert p.run(0, lambda _: p.run(1)) == [b"ann"]
    assert p.run(1) == []


@row("LockingQueue")
def locking_queue(p):
    p.run(0)
    assert p.run(1, lambda names: names["data"], data=None) == b"data"
    assert blocking.Queue(p.client, p.path).size() == 0


@row("Counter")
def counter(p):
    assert [p.run(1), p.run(0), p.run(1)] == [0, 1, 1]


@row("SetPartitioner")
def partition(p):
    def work(item):
        p.calls.put(item)
        while not item.lost:
            time.sleep(0.01)

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(p.run, 0, function=work, items=["a", "b"])
        try:
            assert {p.calls.get(timeout=WITHIN_S) for _ in range(2)} == {"a", "b"}
        finally:
            p.client.close()
        with pytest.raises(RequestFailed) as closed:
            running.result(WITHIN_S)
    assert closed.value.code is Code.SESSIONEXPIRED


@row("NonBlockingLease")
def lease(p):
    assert [p.run(0, name=name, seconds=100) for name in "aba"] == [True, False, True]


@row("MultiNonBlockingLease")
def multi_lease(p):
    assert [p.run(0, name=name, seconds=100) for name in "abcda"] == [True, True, True, False, True]


@row("Barrier")
def barrier(p):
    p.run(0)
    assert not p.run(2, timeout=0.01)
    p.run(1)
    assert p.run(2, timeout=WITHIN_S), "too slow"


@row("DoubleBarrier")
def double_barrier(p):
    with ThreadPoolExecutor(1) as pool, blocking.Client(p.zookeeper.hosts) as other:
        first = pool.submit(p.run, 0, lambda _: "entered", count=2)
        with pytest.raises(TimeoutError):
            first.result(0.2)
        with blocking.DoubleBarrier(other, p.path, 2).together(timeout=WITHIN_S):
            pass
        assert first.result(WITHIN_S) == "entered"
