"""A real ZooKeeper for a test: this package's server on a TCP port, in a thread of the test's own process.

::

    with ZooKeeper() as zookeeper:
        client = KazooClient(zookeeper.hosts)

Nothing here is simulated but the disk, which is memory: clients cannot tell it from a server in a process. Every method
blocks until it is done, and may be called from tests of any kind: plain ones, threads, asyncio, Trio, notebooks.
"""

import atexit
import os
import re
import select
import threading
import uuid
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from operator import itemgetter
from types import TracebackType
from typing import Final, Self, TypeVar

import trio

from trioquorum.client import Client, connect_tcp
from trioquorum.client.walk import ask_all, remove_tree, walk
from trioquorum.errors import TrioquorumError
from trioquorum.events import Event, SessionClosed, SessionExpired
from trioquorum.pipeline.leader import LeaderService
from trioquorum.process.lifecycle import explain
from trioquorum.process.trio_thread import TrioThread
from trioquorum.testing.configuration import Given, ReservedPort, configs_of, speaks_tls
from trioquorum.testing.server_thread import ServerThread, ThreadNetwork
from trioquorum.transport import LOOPBACK
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import ROOT, SYSTEM, parent_of
from trioquorum.tree.prep import LOCAL_OWNER, WriteRequest
from trioquorum.wire.records import Op

# The content of a ZooKeeper as a plain mapping: what a test compares, and what it begins with.

Tree = dict[str, bytes]
"""Path → data."""

BATCH_BYTES_MAX: Final = 256 << 10
"""Of paths and data in one transaction, unless a single node has more; a frame takes a megabyte."""

NODE_BYTES: Final = 100
"""What a node adds to a transaction besides, generously."""


def read_tree(tree: DataTree, below: str = ROOT) -> Tree:
    """Every node below ``below``, without the system's own, in order of their paths."""
    prefix = below.rstrip("/") + "/"
    return {
        path: node.data or b""
        for path, node in sorted(tree.nodes.items(), key=itemgetter(0))
        if path.startswith(prefix) and path != ROOT and not _is_system(path)
    }


async def fetch_tree(client: Client, below: str = ROOT) -> Tree:
    """As ``read_tree``, from a server elsewhere; what goes meanwhile is left out."""
    paths = (await walk(client, below, without=_is_system))[1:]
    values = await ask_all(client.get, paths)
    return {path: value[0] or b"" for path, value in zip(paths, values, strict=True) if value is not None}


def _is_system(path: str) -> bool:
    return f"{path}/".startswith(f"{SYSTEM}/")


async def write_tree(client: Client, there: Container[str], tree: Mapping[str, bytes | str]) -> None:
    """Let every node of ``tree`` be there with its data; parents that are missing are made, others stay.

    ``there`` are the paths that exist.

    Raises:
        RequestFailed: a path is none, or a node may not be written.
    """
    await trio.lowlevel.checkpoint()
    batch, size = client.transaction(), 0
    for path, data in _with_parents(tree, there):
        if size and size + len(data) > BATCH_BYTES_MAX:
            await batch.commit()
            batch, size = client.transaction(), 0
        (batch.set if path in there else batch.create)(path, data)
        size += NODE_BYTES + 2 * len(path) + len(data)
    if size:
        await batch.commit()


def _with_parents(tree: Mapping[str, bytes | str], there: Container[str]) -> Iterator[tuple[str, bytes]]:
    """The nodes to write, each behind its parent."""
    made: set[str] = set()
    for path in sorted(tree):
        missing: list[str] = []
        parent = parent_of(path)
        while parent != ROOT and parent not in there and parent not in made:
            missing.append(parent)
            parent = parent_of(parent)
        made.update(missing, (path,))
        yield from ((each, b"") for each in reversed(missing))
        data = tree[path]
        yield path, data.encode() if isinstance(data, str) else data


# Sessions that a test ends.

CLOSE_TIMEOUT_S: Final = 10.0


def session_id(session: object) -> int:
    """The id of a session that is given as such, or by its client: kazoo's, aiozk's or ours.

    Raises:
        ValueError: the client has no session.
    """
    if isinstance(session, int):
        return session
    known = getattr(session, "client_id", None) or getattr(session, "session", None)  # kazoo's; ours
    if isinstance(known, tuple):
        known = known[0]
    if not isinstance(known, int) or not known:
        raise ValueError(f"{session!r} has no session; give its id or a client that is connected")
    return known


async def end_session(service: LeaderService, session: int) -> None:
    """Let it expire now; returns when its ephemerals are gone.

    Raises:
        ValueError: there is no such session.
    """
    session = (session + (1 << 63)) % (1 << 64) - (1 << 63)  # tools show it unsigned
    sessions = service.tree.sessions
    if session not in sessions:
        raise ValueError(f"there is no session {session:#x}")
    closed = trio.Event()

    def read(event: Event) -> None:
        if isinstance(event, SessionClosed) and event.session == session:
            closed.set()

    forget = service.events.subscribe(read, traces=False)
    service.tracker.set_closing(session)
    service.events.emit(SessionExpired(session=session, timeout_ms=sessions[session]))
    service.submit(WriteRequest(session, 0, Op.CLOSE_SESSION, b"", [], LOCAL_OWNER))
    service.flush()
    try:
        with trio.fail_after(CLOSE_TIMEOUT_S):
            await closed.wait()
    finally:
        forget()


# A part of a running ZooKeeper for each test: quicker than a server, and possible with one that runs elsewhere.

T = TypeVar("T")

NAME_LENGTH_MAX: Final = 60
_UNWANTED: Final = re.compile(r"[^\w.=-]+")


class Chroot:
    """``hosts`` are those of the servers with ``path`` behind them, so that a client takes it for the whole tree."""

    def __init__(self, connection: "Connection", path: str) -> None:
        self.path = path
        self.hosts = connection.hosts + path
        self._connection = connection

    @property
    def url(self) -> str:
        """``zookeeper://`` and ``hosts``."""
        return f"zookeeper://{self.hosts}"

    def tree(self) -> Tree:
        """What every node holds: path → data, as clients see it."""
        found = self._connection.run(lambda client: fetch_tree(client, self.path))
        return {path.removeprefix(self.path): data for path, data in found.items()}

    def load(self, tree: Mapping[str, bytes | str]) -> None:
        """Let every node of ``tree`` be there with its data; missing parents are made, and others stay as they are.

        Raises:
            RequestFailed: a path is none.
        """
        there = {self.path, *(self.path + path for path in self.tree())}
        wanted = {self.path + path: data for path, data in tree.items()}
        self._connection.run(lambda client: write_tree(client, there, wanted))


class Connection:
    """A client in a thread of its own, which makes chroots for blocking callers and removes them."""

    def __init__(self, hosts: str) -> None:
        self.hosts = hosts
        self._thread = TrioThread[Client]("chroots of tests")

    def __enter__(self) -> Self:
        self._client = self._thread.start(self._run)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._thread.stop()

    async def _run(self, *, task_status: trio.TaskStatus[Client]) -> None:
        async with connect_tcp(self.hosts) as client:
            task_status.started(client)
            await trio.sleep_forever()

    def run(self, work: Callable[[Client], Awaitable[T]]) -> T:
        """What ``work`` does with the client."""
        return self._thread.run(partial(work, self._client))

    def make(self, name: str) -> Chroot:
        """A new chroot that begins with ``name``; other runs of tests may use the same servers."""
        path = f"/{_UNWANTED.sub('-', name)[:NAME_LENGTH_MAX]}-{uuid.uuid4().hex[:12]}"
        self.run(lambda client: client.create(path))
        return Chroot(self, path)

    def remove(self, chroot: Chroot) -> None:
        """Delete all that is in it, and itself."""
        self.run(lambda client: remove_tree(client, chroot.path))


WAIT_S: Final = 30.0
"""How long peers may take to find a leader before the wait for one fails."""


class ServerFailed(TrioquorumError):
    """A server of a test ended by itself or broke its own rules; the message says why, ``__cause__`` is the error."""


class ZooKeeper:
    """``peers`` servers, numbered from 1, that begin with nothing and know each other; one alone is standalone.

    Behind them come ``observers``. ``settings`` are those of ``peers.toml``: the keys of its ``[ensemble]`` table, and
    its other tables as mappings. ``port`` is that of peer 1, a free one unless given; the others take free ones.

    ``with`` starts and stops it. Otherwise call ``start``, and ``close`` in the end. What was started and never
    stopped ends with the program.

    Raises:
        ConfigError: a setting does not exist, has a wrong value or contradicts another one.
        OSError: ``port`` is in use.
    """

    def __init__(self, peers: int = 1, settings: Given = None, *, observers: int = 0, port: int = 0) -> None:
        if peers < 1 or observers < 0:
            raise ValueError(f"{peers} peers and {observers} observers; at least one peer must vote")
        numbers = range(peers + observers)
        self._ports = [ReservedPort(0 if number else port) for number in numbers]
        self._secure = [ReservedPort() for _ in numbers if speaks_tls(settings)]
        self._voters = peers
        self._network = ThreadNetwork() if len(numbers) > 1 else None
        self._changed = threading.Condition()
        self._groups: list[frozenset[int]] = []
        configs = configs_of(
            settings, [port.port for port in self._ports], [port.port for port in self._secure], voters=peers
        )
        self._servers = {
            number: ServerThread(number, config, self._ports_of(number), self._notify_waiters, self._network)
            for number, config in enumerate(configs, 1)
        }

    def _ports_of(self, peer: int) -> list[ReservedPort]:
        return self._ports[peer - 1 : peer] + self._secure[peer - 1 : peer]

    def _notify_waiters(self) -> None:
        with self._changed:
            self._changed.notify_all()

    # Where it is

    @property
    def hosts(self) -> str:
        """``host:port`` of every peer, joined by commas, as clients take them; known before the start."""
        return ",".join(f"{LOOPBACK}:{port.port}" for port in self._ports)

    @property
    def secure_hosts(self) -> str:
        """``hosts`` for clients that speak TLS; empty without the setting ``tls``."""
        return ",".join(f"{LOOPBACK}:{port.port}" for port in self._secure)

    @property
    def host(self) -> str:
        """The address of every peer, without its port."""
        return LOOPBACK

    @property
    def port(self) -> int:
        """The client port of peer 1."""
        return self._ports[0].port

    @property
    def url(self) -> str:
        """``zookeeper://`` and ``hosts``."""
        return f"zookeeper://{self.hosts}"

    @property
    def peers(self) -> tuple[int, ...]:
        """The number of every peer, running or not."""
        return tuple(self._servers)

    @property
    def running(self) -> tuple[int, ...]:
        """The peers that were started, and neither stopped nor crashed since."""
        return tuple(number for number, server in self._servers.items() if server.running)

    def address(self, peer: int) -> str:
        """``host:port`` of one peer."""
        self._named(peer)
        return f"{LOOPBACK}:{self._ports[peer - 1].port}"

    # Power

    def start(self, *peers: int) -> Self:
        """Start these peers, all that do not run if none is named, on the same ports with the data that they had.

        Returns when all that run serve; if those are too few, or cannot reach each other, when their ports are open.

        Raises:
            ValueError: one of those that are named runs.
            ServerFailed: one cannot start, or there is no leader in time.
        """
        if select.select.__module__ != "select":
            raise ServerFailed(
                "gevent or eventlet has replaced the threads and sockets that a server needs; "
                "run it in a process of its own: trioquorum run -- pytest"
            )
        wanted = self._named(*peers) if peers else [each for each in self._servers.values() if not each.running]
        for server in wanted:
            if server.running:
                raise ValueError(f"{server.name} runs already")
        _RUNNING.add(self)
        serving = False
        try:
            for server in wanted:
                server.start()
            if self._quorum() == frozenset(self._awake()):
                self._wait(self._common_leader, "there is no leader")
            serving = True
        except ServerFailed:
            raise
        except Exception as error:
            raise ServerFailed(f"ZooKeeper cannot start: {explain(error)[1]}") from error
        finally:
            if not serving:
                self.stop(*(server.number for server in wanted))
        return self

    def stop(self, *peers: int) -> None:
        """Stop these peers, all if none is named, in order; clients lose their connection and keep their session."""
        for server in self._named(*peers):
            server.stop()
        self._note_who_runs()

    def crash(self, *peers: int) -> None:
        """End these peers, all if none is named, as a power cut does: what they had not flushed is lost."""
        for server in self._named(*peers):
            server.crash()
        self._note_who_runs()

    def wipe(self, *peers: int) -> None:
        """Let these peers, all if none is named, forget their data.

        Raises:
            ValueError: one runs.
        """
        for server in self._named(*peers):
            server.wipe()

    def _note_who_runs(self) -> None:
        if not any(server.running for server in self._servers.values()):
            _RUNNING.discard(self)

    def close(self) -> None:
        """Stop everything and give the ports back. Idempotent.

        Raises:
            ServerFailed: see ``check``.
        """
        self.stop()
        for port in (*self._ports, *self._secure):
            port.close()
        self.check()

    def check(self) -> None:
        """Did the servers keep their promises so far?

        Raises:
            ServerFailed: one ended by itself, or has other data than it should. It is told once.
        """
        for server in self._servers.values():
            server.wait_idle()
            failure, server.failure = server.failure, None
            if failure is not None:
                raise ServerFailed(f"{server.name} of the test's ZooKeeper: {explain(failure)[1]}") from failure

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.close()
        except ServerFailed as failure:
            if error is None:
                raise
            # The test failed, and this is probably why; its own error still says where.
            error.add_note(str(failure))

    def pause(self, *peers: int) -> None:
        """Let these peers, all that run if none is named, stand still as SIGSTOP does: ports open, no answer."""
        for server in self._named(*peers) if peers else self._awake().values():
            server.pause()

    def resume(self, *peers: int) -> None:
        """Let these peers, all if none is named, go on."""
        for server in self._named(*peers):
            server.resume()

    # The ensemble

    @property
    def leader(self) -> int:
        """The peer that leads those with a quorum; waits until there is one. A standalone server leads itself.

        Raises:
            ServerFailed: there is none in time, or there cannot be one.
        """
        return self._wait(self._leader, "there is no leader")

    def partition(self, *groups: Iterable[int]) -> None:
        """Cut all links between peers of different groups, until ``heal``; peers in no group form one more together.

        So ``partition([zookeeper.leader])`` leaves the leader alone. Clients reach every peer as before.
        """
        parts = [frozenset(server.number for server in self._named(*group)) for group in groups if group]
        if sum(map(len, parts)) > len(frozenset().union(*parts)):
            raise ValueError(f"a peer is in two groups: {groups}")
        rest = frozenset(self._servers).difference(*parts)
        self._groups = [*parts, rest] if rest else parts
        self._cut()

    def heal(self) -> None:
        """End the partition; returns when all that run serve under one leader again, if there can be one.

        Raises:
            ServerFailed: they do not in time.
        """
        self._groups = []
        self._cut()
        if self._quorum():
            self._wait(self._common_leader, "the peers have not come together")

    def _cut(self) -> None:
        if self._network is not None:
            self._network.cuts.partition([f"peer{number}" for number in group] for group in self._groups)

    def _awake(self) -> dict[int, ServerThread]:
        return {number: each for number, each in self._servers.items() if each.running and not each.paused}

    def _quorum(self) -> frozenset[int]:
        """The peers that can serve together; empty if too few run or reach each other."""
        awake = frozenset(self._awake())
        for group in self._groups or [frozenset(self._servers)]:
            if 2 * len([number for number in group & awake if number <= self._voters]) > self._voters:
                return group & awake
        return frozenset()

    def _leader(self) -> int | None:
        members = self._quorum()
        if not members:
            raise ServerFailed(f"there can be no leader: {self._describe()}")
        terms = [
            (term.epoch, number)
            for number in members
            if (term := self._servers[number].established) and term.role in _LEADS
        ]
        return max(terms)[1] if terms else None

    def _common_leader(self) -> int | None:
        """The leader, if all that can follow one follow this one."""
        leader = self._leader()
        if leader is None:
            return None
        epoch = self._servers[leader].established
        terms = [self._servers[number].established for number in self._quorum()]
        return leader if all(term and epoch and term.epoch == epoch.epoch for term in terms) else None

    def _wait(self, reached: Callable[[], int | None], otherwise: str) -> int:
        with self._changed:
            found = self._changed.wait_for(lambda: self._failed() or reached(), WAIT_S)
        if not found or self._failed():
            self.check()
        if not found:
            raise ServerFailed(f"{otherwise} after {WAIT_S:g} s: {self._describe()}")
        return int(found)

    def _failed(self) -> bool:
        return any(server.failure is not None for server in self._servers.values())

    def _describe(self) -> str:
        return ", ".join(f"{each.name} {each.state}" for each in self._servers.values())

    def _named(self, *peers: int) -> list[ServerThread]:
        for peer in peers:
            if peer not in self._servers:
                raise ValueError(f"there is no peer {peer}; there are {', '.join(map(str, self._servers))}")
        return [self._servers[peer] for peer in peers or self._servers]

    # Sessions and data

    def expire(self, session: object) -> None:
        """End a session as if nothing had been heard of its client: its ephemerals go, and the client is told.

        ``session`` is its id, or a client of kazoo or of this package.

        Raises:
            ValueError: there is no such session.
        """
        number = session_id(session)
        leader = self._servers[self.leader]
        leader.run(partial(end_session, leader.service, number))

    def tree(self, below: str = "/") -> Tree:
        """What every node below ``below`` holds: path → data, without ZooKeeper's own ``/zookeeper``."""
        leader = self._servers[self.leader]
        return leader.call(lambda: read_tree(leader.database.tree, below))

    def load(self, tree: Mapping[str, bytes | str]) -> None:
        """Let every node of ``tree`` be there with its data; missing parents are made, and others stay as they are.

        Raises:
            RequestFailed: a path is none, or a node may not be written.
        """
        leader = self._servers[self.leader]

        async def write() -> None:
            async with connect_tcp(self.address(leader.number)) as client:
                await write_tree(client, leader.database.tree.nodes, tree)

        leader.run(write)


_LEADS: Final = frozenset(("leader", "standalone"))
_RUNNING: Final[set[ZooKeeper]] = set()


def check_all() -> None:
    """``ZooKeeper.check`` of all that run."""
    for zookeeper in tuple(_RUNNING):
        zookeeper.check()


@atexit.register
def _stop_all() -> None:
    """A notebook or a test that was killed may have left some running."""
    for zookeeper in tuple(_RUNNING):
        zookeeper.stop()


def _leave_to_parent() -> None:
    """A forked process has the objects, but the servers go on in the process that started them."""
    for zookeeper in _RUNNING:
        for server in zookeeper._servers.values():
            server.forget()
    _RUNNING.clear()


os.register_at_fork(after_in_child=_leave_to_parent)
