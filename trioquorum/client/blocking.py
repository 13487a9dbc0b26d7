"""The client without ``async``, for threads: scripts, notebooks, Django, Celery.

::

    with Client("127.0.0.1:2181") as client:
        client.create("/app", b"1")
        with Lock(client, "/locks/app").held(timeout=5) as place:
            print(place.token)

Each client runs the async one in a thread of its own, with every call and recipe under the same name and with the same
arguments; any thread may use it. ``client/threads.py`` has the machinery.

Watchers and other functions of the program are called in a second thread, one after the other. So they may block and
make calls themselves, while the first thread keeps the session alive.

A thread cannot be cancelled. Where the async client would cancel a block because the session may be over, a block here
goes on: its ``Holding.lost`` says so. But after that, whatever its thread asks of a client raises SESSIONEXPIRED, and
so does the end of the block.

A forked child has the client, but not its threads: its first call begins a session of its own. What the parent holds
remains the parent's.
"""

from __future__ import annotations

import math
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from functools import partial, update_wrapper
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, cast

import trio

from trioquorum.client import recipes
from trioquorum.client.client import UNKNOWN, Client as AsyncClient
from trioquorum.client.connector import CONNECT_TIMEOUT_MS, SESSION_TIMEOUT_MS, connect_tcp
from trioquorum.client.core import Decode, State
from trioquorum.client.session import Session
from trioquorum.client.threads import Holding as Holding, SharedClient, blocking_context, in_thread, result_of
from trioquorum.client.transaction import Found, Reads as AsyncReads, Result, Transaction as AsyncTransaction
from trioquorum.client.watches import Watcher
from trioquorum.errors import RequestFailed
from trioquorum.wire.records import Op

P = ParamSpec("P")
T = TypeVar("T")


def _plain(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client, P], T]:
    """A call that waits for one reply, unless it is to do the same for other nodes too."""

    def call(self: Client, /, *args: Any, **options: Any) -> T:
        args, options = self._as_callbacks(args), dict(zip(options, self._as_callbacks(options.values()), strict=True))
        if options.get("parents") or options.get("recursive"):
            return self._shared.run(partial(method, self._client, *args, **options))
        return result_of(method(self._direct, *args, **options))

    return cast("Callable[Concatenate[Client, P], T]", update_wrapper(call, method))


def _task(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client, P], T]:
    """A call that asks more than once."""

    def call(self: Client, /, *args: Any, **options: Any) -> T:
        args, options = self._as_callbacks(args), dict(zip(options, self._as_callbacks(options.values()), strict=True))
        return self._shared.run(partial(method, self._client, *args, **options))

    return cast("Callable[Concatenate[Client, P], T]", update_wrapper(call, method))


class Client:
    """``trioquorum.client.connect_tcp`` for threads: a block, or ``start`` and ``close``.

    It has every call of the async client, with the same arguments. ``on_state`` and watchers are called in a thread of
    their own, one after the other.
    """

    def __init__(
        self,
        hosts: str = "127.0.0.1:2181",
        *,
        session_timeout_ms: int = SESSION_TIMEOUT_MS,
        request_timeout_ms: int | None = None,
        connect_timeout_ms: int = CONNECT_TIMEOUT_MS,
        on_state: Callable[[State], object] | None = None,
        read_only: bool = False,
        sasl: tuple[str, str] | None = None,
        tls: ssl.SSLContext | None = None,
        renew: bool | None = None,
    ) -> None:
        connect = partial(
            connect_tcp,
            hosts,
            session_timeout_ms=session_timeout_ms,
            request_timeout_ms=request_timeout_ms,
            connect_timeout_ms=connect_timeout_ms,
            read_only=read_only,
            sasl=sasl,
            tls=tls,
            renew=renew,
        )
        self._shared = SharedClient(connect, on_state)
        self._view: Callable[[AsyncClient], AsyncClient] = lambda client: client

    def start(self) -> Self:
        """Open it, if it is not open.

        Raises:
            ConnectFailed: there is no session in time.
        """
        self._shared.start()
        return self

    def close(self) -> None:
        """Close the session; its ephemerals go now. A program that ends does so automatically."""
        self._shared.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def _client(self) -> AsyncClient:
        return self._view(self._shared.running().client)

    @property
    def _direct(self) -> AsyncClient:
        running = self._shared.running()
        return self._view(running.client).through(cast("Session", running.direct))

    def _as_callbacks(self, values: Any) -> tuple[Any, ...]:
        """Functions among the arguments are watchers."""
        return tuple(self._shared.running().callbacks.wrap(each) if callable(each) else each for each in values)

    def _seen_as(self, view: Callable[[AsyncClient], AsyncClient]) -> Client:
        other = object.__new__(type(self))
        other._shared, other._view = self._shared, view
        return other

    def below(self, path: str) -> Client:
        """A client of the same session for which ``path`` is the whole tree; ``ensure("/")`` makes it."""
        return self._seen_as(lambda client: self._view(client).below(path))

    def this_session(self) -> Client:
        """A client for what must end with the present session: after that all its calls raise SESSIONEXPIRED."""
        client = self._client.this_session()
        return self._seen_as(lambda _: client)

    create = _plain(AsyncClient.create)
    create2 = _plain(AsyncClient.create2)
    ensure = _task(AsyncClient.ensure)
    delete = _plain(AsyncClient.delete)
    set = _plain(AsyncClient.set)
    set_acl = _plain(AsyncClient.set_acl)
    exists = _plain(AsyncClient.exists)
    get = _plain(AsyncClient.get)
    get_children = _plain(AsyncClient.get_children)
    get_children2 = _plain(AsyncClient.get_children2)
    get_all_children_number = _plain(AsyncClient.get_all_children_number)
    get_ephemerals = _plain(AsyncClient.get_ephemerals)
    get_acl = _plain(AsyncClient.get_acl)
    get_config = _plain(AsyncClient.get_config)
    sync = _plain(AsyncClient.sync)
    add_watch = _task(AsyncClient.add_watch)
    remove_watch = _task(AsyncClient.remove_watch)
    remove_watches = _plain(AsyncClient.remove_watches)
    reconfig = _plain(AsyncClient.reconfig)
    add_auth = _plain(AsyncClient.add_auth)
    who_am_i = _plain(AsyncClient.who_am_i)

    def forget(self, path: str, watcher: Watcher) -> None:
        """Stop notifying ``watcher``, which was given as ``watch=`` for ``path``; other watchers stay."""
        client, (callback,) = self._client, self._as_callbacks((watcher,))
        self._shared.call(lambda: client.forget(path, callback))

    def call(self, op: Op, body: bytes, decode: Decode[T]) -> T:
        """Any other request: its encoded record, and what decodes the body of its reply. It knows no chroot.

        Raises:
            RequestFailed: as every request.
        """
        return result_of(self._direct.call(op, body, decode))

    def transaction(self) -> Transaction:
        """Writes that happen together or not at all."""
        client = self._direct
        return Transaction(client._commit, client._chroot, client._note_owner)

    def reads(self) -> Reads:
        """Many reads in one request."""
        client = self._direct
        return Reads(client._fetch, client._chroot)

    def set_hosts(self, hosts: str) -> None:
        """Ask other servers of the same ensemble from now on, in the session that there is.

        Raises:
            ConfigError: ``hosts`` is no list of servers, or has another chroot than the client.
        """
        client = self._client
        self._shared.call(lambda: client.set_hosts(hosts))

    def retry(self, call: Callable[P, T], *args: P.args, **options: P.kwargs) -> T:
        """Make a call until it is known whether it happened: ``client.retry(client.set, "/a", b"1")``.

        A write may happen twice: ``create`` may end with NODEEXISTS and ``delete`` with NONODE though they did it.

        Raises:
            RequestFailed: anything but CONNECTIONLOSS and REQUESTTIMEOUT.
        """
        while True:
            try:
                return call(*args, **options)
            except RequestFailed as error:
                if error.code not in UNKNOWN:
                    raise

    @contextmanager
    def listen(self, listener: Callable[[State], object]) -> Iterator[None]:
        """Call ``listener`` with each new state of the session during the block."""
        client, (callback,) = self._client, self._as_callbacks((listener,))
        listening = client.listen(callback)
        self._shared.call(listening.__enter__)
        try:
            yield
        finally:
            self._shared.call(partial(listening.__exit__, None, None, None))

    @property
    def state(self) -> State:
        """Of the session, as far as known here."""
        return self._client.state

    @property
    def session(self) -> int:
        """The session's id."""
        return self._client.session

    @property
    def session_timeout_ms(self) -> int:
        """As granted by the server."""
        return self._client.session_timeout_ms

    @property
    def last_zxid(self) -> int:
        """The newest zxid a reply carried."""
        return self._client.last_zxid

    @property
    def chroot(self) -> str:
        """The node that this client calls ``/``; empty if that is the root itself."""
        return self._client.chroot

    @property
    def failure(self) -> str:
        """Why there is no connection; empty while there is one."""
        return self._client.failure


class Transaction(AsyncTransaction):
    """Several writes that happen together or not at all: at ``commit``, or at the end of a ``with`` block."""

    def __enter__(self) -> Self:
        """Collect operations in a block."""
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Commit them, unless the block has failed."""
        if kind is None:
            self.commit()

    def commit(self) -> list[Result]:  # type: ignore[override]
        """Do all of it; one result per operation.

        Raises:
            TransactionFailed: rolled back; it says which operation failed and why.
            RequestFailed: as every request.
        """
        return result_of(super().commit())


class Reads(AsyncReads):
    """Many reads in one request."""

    def fetch(self) -> list[Found]:  # type: ignore[override]
        """Read all of it; one result for each, which is the code where there is nothing to read.

        Raises:
            RequestFailed: as every request; UNIMPLEMENTED by servers before 3.6.
        """
        return result_of(super().fetch())


# Recipes: those of ``trioquorum.client.recipes``, by the same names.


class _Recipe:
    """One object of the async recipes, for each time that the client is open."""

    _kind: Callable[..., Any]

    def __init__(self, client: Client, *args: Any, **options: Any) -> None:
        self._client = client
        self._args, self._options = args, options
        self._made: tuple[AsyncClient | None, Any] = (None, None)

    @property
    def _shared(self) -> SharedClient:
        return self._client._shared

    @property
    def _recipe(self) -> Any:
        opened = self._shared.running().client
        if self._made[0] is not opened:
            wrap = self._client._as_callbacks
            options = dict(zip(self._options, wrap(self._options.values()), strict=True))
            make = partial(type(self)._kind, self._client._client, *self._args, **options)
            self._made = opened, self._shared.call(make)
        return self._made[1]


def _waits(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """A call of a recipe."""

    def call(self: _Recipe, /, *args: Any, **options: Any) -> T:
        return self._shared.run(partial(method, self._recipe, *args, **options))

    return cast("Callable[Concatenate[Any, P], T]", update_wrapper(call, method))


def _holds(
    method: Callable[Concatenate[Any, P], AbstractAsyncContextManager[Any]],
    shown: Callable[[Any, Any], T],
) -> Callable[Concatenate[Any, P], AbstractContextManager[T]]:
    """A block of a recipe; the program gets what ``shown`` makes of the recipe here and of what the async one gives."""

    def block(self: _Recipe, /, *args: Any, **options: Any) -> AbstractContextManager[T]:
        return blocking_context(self._shared, partial(method, self._recipe, *args, **options), partial(shown, self))

    return cast("Callable[Concatenate[Any, P], AbstractContextManager[T]]", update_wrapper(block, method))


def _holding(_: object, place: recipes.Place) -> Holding:
    return Holding(place)


def _holdings(_: object, places: Mapping[str, recipes.Place]) -> dict[str, Holding]:
    return {path: Holding(place) for path, place in places.items()}


def _as_it_is(_: object, value: T) -> T:
    return value


class _Followed:
    """Something that is kept up to date during a block."""

    def __init__(self, recipe: _Recipe, real: Any) -> None:
        self._shared = recipe._shared
        self._real = real

    def changed(self, timeout: float | None = None) -> bool:
        """Wait until it changes, with a timeout in seconds; whether it did, since this returned True last."""
        return _happens(self._shared, self._real.changed, timeout)


def _happens(shared: SharedClient, event: Callable[[], Awaitable[object]], timeout: float | None) -> bool:
    async def wait() -> bool:
        with trio.move_on_after(math.inf if timeout is None else timeout):
            await event()
            return True
        return False

    return shared.run(wait)


class Lock(_Recipe):
    """One holder at a time, first come first served."""

    _kind = recipes.Lock
    held = _holds(recipes.Lock.held, _holding)
    contenders = _waits(recipes.Lock.contenders)


class MultiLock(_Recipe):
    """Several locks, all or none."""

    _kind = recipes.MultiLock
    held = _holds(recipes.MultiLock.held, _holdings)


class ReadWriteLock(_Recipe):
    """Many readers or one writer."""

    _kind = recipes.ReadWriteLock
    reading = _holds(recipes.ReadWriteLock.reading, _holding)
    writing = _holds(recipes.ReadWriteLock.writing, _holding)
    contenders = _waits(recipes.ReadWriteLock.contenders)


class Semaphore(_Recipe):
    """As many holders as there are leases."""

    _kind = recipes.Semaphore
    held = _holds(recipes.Semaphore.held, _holding)
    holders = _waits(recipes.Semaphore.holders)


class Candidacy(_Followed):
    """Whether a candidate leads."""

    @property
    def place(self) -> recipes.Place | None:
        """With the token, while it leads."""
        place: recipes.Place | None = self._real.place
        return place

    @property
    def leads(self) -> bool:
        """Whether it leads now, as far as known here."""
        return self.place is not None


class Election(_Recipe):
    """One leader among the candidates; the next in line follows."""

    _kind = recipes.Election
    leading = _holds(recipes.Election.leading, _holding)
    standing = _holds(recipes.Election.standing, Candidacy)
    candidates = _waits(recipes.Election.candidates)
    leader = _waits(recipes.Election.leader)

    def run(self, work: Callable[[Holding], T], name: bytes = b"") -> T:
        """Do ``work`` as the leader, in a thread; what it returns.

        It should end soon once its holding is ``lost``: this candidate stands again when it has.
        """
        recipe = self._recipe
        return cast("T", self._shared.run(lambda: recipe.run(in_thread(work, Holding), name)))


class Members(_Recipe):
    """Which members are there."""

    _kind = recipes.Members
    joined = _holds(recipes.Members.joined, _as_it_is)
    present = _waits(recipes.Members.present)


class Partition(_Recipe):
    """Divides items among the members present."""

    _kind = recipes.Partition

    def run(self, work: Callable[[Holding], object]) -> None:
        """Be a member, and do ``work`` for every item of ours, each in a thread, until the client is closed.

        It gets a holding with the item as ``path``, and must end soon once that is ``lost``: until then nobody else
        gets the item.
        """
        recipe = self._recipe
        self._shared.run(lambda: recipe.run(in_thread(work, lambda item: Holding(recipes.Place(item, 0)))))


class Queue(_Recipe):
    """Entries with priorities; one comes back when its taker fails."""

    _kind = recipes.Queue
    put = _waits(recipes.Queue.put)
    put_all = _waits(recipes.Queue.put_all)
    size = _waits(recipes.Queue.size)
    taken = _holds(recipes.Queue.taken, _as_it_is)

    def run(self, work: Callable[[bytes], object]) -> None:
        """Do ``work`` for each entry, one after the other, in a thread, until the client is closed."""
        recipe = self._recipe
        self._shared.run(lambda: recipe.run(in_thread(work, lambda entry: entry)))


class KeptCounter(_Followed):
    """A counter that follows every change."""

    @property
    def value(self) -> float:
        """The number as far as known here."""
        return cast("float", self._shared.call(lambda: self._real.value))


class Counter(_Recipe):
    """A number that all change."""

    _kind = recipes.Counter
    value = _waits(recipes.Counter.value)
    add = _waits(recipes.Counter.add)
    set = _waits(recipes.Counter.set)
    replace = _waits(recipes.Counter.replace)
    kept = _holds(recipes.Counter.kept, KeptCounter)


class TimedLease(_Recipe):
    """A lease that outlives sessions, for cron jobs."""

    _kind = recipes.TimedLease
    take = _waits(recipes.TimedLease.take)
    give_up = _waits(recipes.TimedLease.give_up)
    holder = _waits(recipes.TimedLease.holder)


class Barrier(_Recipe):
    """Holds everybody up until it is opened."""

    _kind = recipes.Barrier
    close = _waits(recipes.Barrier.close)
    open = _waits(recipes.Barrier.open)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until it is open, with a timeout in seconds; whether it is."""
        return _happens(self._shared, self._recipe.wait, timeout)


class DoubleBarrier(_Recipe):
    """Begins and ends together."""

    _kind = recipes.DoubleBarrier
    together = _holds(recipes.DoubleBarrier.together, _as_it_is)


class Tree(_Followed):
    """A copy that follows every change."""

    @property
    def nodes(self) -> Mapping[str, recipes.Node]:
        """Path → node, as it is now."""
        return self._shared.call(lambda: dict(self._real.nodes))

    @property
    def fresh(self) -> bool:
        """Whether it has followed every change so far: not while there is no connection."""
        return bool(self._real.fresh)

    def get(self, path: str) -> recipes.Node | None:
        """One node of it."""
        return cast("recipes.Node | None", self._real.nodes.get(path))

    def children(self, path: str) -> Sequence[str]:
        """Names of the children."""
        return cast("Sequence[str]", self._shared.call(lambda: self._real.children(path)))

    def changes(self) -> Iterator[Mapping[str, recipes.Node]]:
        """All nodes, now and after every change, until the client is closed."""
        yield self.nodes
        while self.changed():
            yield self.nodes


class TreeCache(_Recipe):
    """A copy of a node with all below it."""

    _kind = recipes.TreeCache
    kept = _holds(recipes.TreeCache.kept, Tree)


class ChildrenCache(_Recipe):
    """A copy of a node and its children."""

    _kind = recipes.ChildrenCache
    kept = _holds(recipes.ChildrenCache.kept, Tree)


class NodeCache(_Recipe):
    """A copy of one node."""

    _kind = recipes.NodeCache
    kept = _holds(recipes.NodeCache.kept, Tree)
