"""The client without ``async``, for threads: scripts, notebooks, Django, Celery.

::

    with Client("127.0.0.1:2181") as client:
        client.create("/app", b"1")
        with Lock(client, "/locks/app").held(timeout=5) as place:
            print(place.token)

Each client runs the async one in a thread of its own, with every call and recipe under the same name and with the same
arguments; any thread may use it. A plain call does not pay for a task there: it is encoded in the caller's thread,
which then sleeps until the reply arrives (``_Direct``). Recipes run as tasks, and the caller waits for them.

Watchers and other functions of the program are called in a second thread, one after the other. So they may block and
make calls themselves, while the first thread keeps the session alive.

A thread cannot be cancelled. Where the async client would cancel a block because the session may be over, a block here
goes on: its ``Holding.lost`` says so. But after that, whatever its thread asks of a client raises SESSIONEXPIRED, and
so does the end of the block (``_Block``).

A forked child has the client, but not its threads: its first call begins a session of its own. What the parent holds
remains the parent's.
"""

import atexit
import logging
import math
import os
import queue
import ssl
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial, update_wrapper
from types import TracebackType
from typing import Any, Concatenate, Final, ParamSpec, Self, TypeVar, cast

import msgspec
import trio

from trioquorum.client import recipes
from trioquorum.client.calls import UNKNOWN, Client as AsyncClient
from trioquorum.client.client import CONNECT_TIMEOUT_MS, SESSION_TIMEOUT_MS, connect_tcp
from trioquorum.client.core import Core, Decode, Request, State
from trioquorum.client.recipes.line import HELD_BY_THREAD
from trioquorum.client.session import Session
from trioquorum.client.tasks import task_group
from trioquorum.client.transaction import Found, Reads as AsyncReads, Result, Transaction as AsyncTransaction
from trioquorum.client.watches import Table, Watcher
from trioquorum.errors import Code, RequestFailed
from trioquorum.process.trio_thread import ThreadEnded, ThreadTask, TrioThread
from trioquorum.wire.records import Op

P = ParamSpec("P")
T = TypeVar("T")

LOGGER: Final = logging.getLogger("trioquorum.client")
NEWS_MAX: Final = 100_000
"""Events that wait for a watcher which is still busy; one more ends the client, as memory would not last."""


class Holding:
    """What is held during a block: ``lost`` once the session may be over and somebody else may hold it."""

    def __init__(self, place: recipes.Place) -> None:
        self.path = place.path
        self.token = place.token
        self._lost = threading.Event()

    def __repr__(self) -> str:
        """What one wants to read of it."""
        return f"{type(self).__name__}(path={self.path!r}, token={self.token}, lost={self.lost})"

    @property
    def lost(self) -> bool:
        """Whether it may be somebody else's by now."""
        return self._lost.is_set()

    def check(self) -> None:
        """Go on only while it is held.

        Raises:
            RequestFailed: SESSIONEXPIRED: it is lost.
        """
        if self.lost:
            raise RequestFailed(Code.SESSIONEXPIRED, self.path, "what was held is lost")

    def sleep(self, seconds: float) -> None:
        """Wait up to this timeout while it is held.

        Raises:
            RequestFailed: SESSIONEXPIRED: it is lost.
        """
        self._lost.wait(seconds)
        self.check()

    def lose(self) -> None:
        """The session may be over."""
        self._lost.set()


class _Blocks(threading.local):
    """What this thread is in the middle of."""

    def __init__(self) -> None:
        self.open: list[_Block] = []
        self.places: set[str] = set()


_BLOCKS: Final = _Blocks()


class _Block:
    """A block, or the work of a leader, that is over once the async client would cancel it.

    Who holds something no longer must not go on writing, also not by a call that has waited for a server meanwhile.
    """

    def __init__(self) -> None:
        self.shown: object = None
        """What the program got."""
        self._over = False
        self._stops: set[Callable[[], object]] = set()
        self._changing = threading.Lock()

    @contextmanager
    def entered(self) -> Iterator[None]:
        """This thread is in it."""
        blocks = _BLOCKS.open
        blocks.append(self)
        try:
            yield
        finally:
            blocks.remove(self)

    def end(self) -> None:
        """What is held may be somebody else's from now on."""
        with self._changing:
            self._over = True
            stops, self._stops = self._stops, set()
        for each in self.shown.values() if isinstance(self.shown, dict) else (self.shown,):
            if isinstance(each, Holding):
                each.lose()
        for stop in stops:
            stop()

    def add(self, stop: Callable[[], object]) -> None:
        """Call it at the end.

        Raises:
            RequestFailed: SESSIONEXPIRED: it is over.
        """
        with self._changing:
            if self._over:
                raise _lost()
            self._stops.add(stop)

    def discard(self, stop: Callable[[], object]) -> None:
        """Do not call it any more."""
        with self._changing:
            self._stops.discard(stop)


def _lost() -> RequestFailed:
    return RequestFailed(Code.SESSIONEXPIRED, "", "what this thread held is lost")


@contextmanager
def _while_held(thread: TrioThread[Any], stop: Callable[[], object]) -> Iterator[None]:
    """Call ``stop`` in ``thread`` if something that this thread holds is lost during the block.

    Raises:
        RequestFailed: SESSIONEXPIRED: it was lost before.
    """

    def soon() -> None:
        with suppress(ThreadEnded):
            thread.call_soon(stop)

    with ExitStack() as stack:
        for block in _BLOCKS.open:
            block.add(soon)
            stack.callback(block.discard, soon)
        yield


def _run(thread: TrioThread[Any], work: Callable[[], Awaitable[T]]) -> T:
    """What ``work`` returns or raises, as a task of ``thread``."""
    if not _BLOCKS.open:
        return thread.run(work)
    scope = trio.CancelScope()

    async def bounded() -> T:
        with scope:
            return await work()
        raise _lost()

    with _while_held(thread, scope.cancel):
        return thread.run(bounded)


class _Direct:
    """The session, for calls that wait for nothing but one reply: the thread that calls sleeps until it is there."""

    def __init__(self, session: Session, thread: TrioThread[Any]) -> None:
        self._session = session
        self._thread = thread

    @property
    def core(self) -> Core:
        return self._session.core

    @property
    def owns_nodes(self) -> bool:
        return self._session.owns_nodes

    @owns_nodes.setter
    def owns_nodes(self, value: bool) -> None:
        self._session.owns_nodes = value

    async def request(
        self,
        op: Op,
        body: bytes,
        decode: Decode[T],
        watch: tuple[Table, str, Watcher] | None = None,
        only: Core | None = None,
    ) -> Request[T]:
        """``Session.request``; it never waits as a task does."""
        if _BLOCKS.open:  # A task can be cancelled.
            return _run(self._thread, partial(self._session.request, op, body, decode, watch, only))
        request = Request(op, body, decode, watch)
        answered = threading.Lock()
        answered.acquire()
        request.wake = answered.release
        sent: list[BaseException | bool] = []

        def send() -> None:
            try:
                sent.append(self._session.submit(request, only))
            except Exception as error:  # noqa: BLE001 - raised where it was asked for
                sent.append(error)
            if sent[0] is not True:
                answered.release()

        self._thread.call_soon(send)
        try:
            answered.acquire()
        except BaseException:
            request.abandoned = True
            raise
        if isinstance(sent[0], BaseException):
            raise sent[0]
        if sent[0]:
            return request
        return self._thread.run(partial(self._session.request, op, body, decode, watch, only))


def _finished(call: Coroutine[Any, Any, T]) -> T:
    """What a call returns that asks by ``_Direct`` alone."""
    try:
        call.send(None)
    except StopIteration as done:
        return cast("T", done.value)
    call.close()
    raise RuntimeError("a call that waits has to run as a task")


class _CallbackThread:
    """Calls the program's functions, such as watchers, in a thread of its own."""

    def __init__(self) -> None:
        self._waiting: queue.Queue[Callable[[], object] | None] = queue.Queue(NEWS_MAX)
        self._thread = threading.Thread(target=self._call_all, name="trioquorum client news", daemon=True)
        self._thread.start()

    def _call_all(self) -> None:
        while (callback := self._waiting.get()) is not None:
            try:
                callback()
            except Exception:
                LOGGER.exception("a callback for a change has failed")

    def wrap(self, function: Callable[..., object]) -> "_Callback":
        return _Callback(self, function)

    def put(self, callback: Callable[[], object]) -> None:
        self._waiting.put_nowait(callback)

    def stop(self) -> None:
        """End after what is waiting; a function that is busy is not waited for."""
        try:
            self._waiting.put_nowait(None)
        except queue.Full:
            pass


class _Callback:
    """A function of the program, called in a ``_CallbackThread``; equal to another one of the same function."""

    def __init__(self, callbacks: _CallbackThread, function: Callable[..., object]) -> None:
        self._news = callbacks
        self._function = function
        self._key = id(function) if getattr(function, "__hash__", None) is None else function

    def __call__(self, *args: object) -> None:
        self._news.put(partial(self._function, *args))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Callback) and other._key == self._key

    def __hash__(self) -> int:
        return hash(self._key)


class _Running(msgspec.Struct, frozen=True):
    """A client that is open, in this process."""

    pid: int
    thread: TrioThread[AsyncClient]
    client: AsyncClient
    direct: _Direct
    callbacks: _CallbackThread

    def leave(self, leave: Callable[[], object], block: ThreadTask[None]) -> None:
        """Let a block come to its end. To a forked child it does not belong.

        Raises:
            RequestFailed: SESSIONEXPIRED: what it held is lost.
        """
        if self.pid != os.getpid():
            return
        try:
            self.thread.call_soon(leave)
            block.result()
        except ThreadEnded:
            raise RequestFailed(Code.SESSIONEXPIRED, "", "the client was closed") from None


class _Life:
    """Opens and closes what several ``Client`` objects share."""

    def __init__(
        self,
        connect: Callable[..., AbstractAsyncContextManager[AsyncClient]],
        on_state: Callable[[State], object] | None,
    ) -> None:
        self._connect = connect
        self._on_state = on_state
        self._running: _Running | None = None
        self._starting = threading.Lock()
        os.register_at_fork(after_in_child=self._forked)

    def _forked(self) -> None:
        """The lock may have been held by a thread that the child does not have."""
        self._starting = threading.Lock()

    def running(self) -> _Running:
        """The shared state of this process.

        Raises:
            RequestFailed: SESSIONEXPIRED: nothing, as it was not started, or is closed.
        """
        running = self._running
        if running is None:
            raise RequestFailed(Code.SESSIONEXPIRED, "", "the client is not started, or closed")
        return running if running.pid == os.getpid() else self.start()

    def start(self) -> _Running:
        """Open the client, unless it is.

        Raises:
            ConnectFailed: there is no session in time.
        """
        with self._starting:
            if self._running is None or self._running.pid != os.getpid():
                self._running = self._opened()
                atexit.register(self.close)
            return self._running

    def _opened(self) -> _Running:
        callbacks = _CallbackThread()
        on_state = None if self._on_state is None else callbacks.wrap(self._on_state)

        async def live(*, task_status: trio.TaskStatus[AsyncClient]) -> None:
            async with self._connect(on_state=on_state) as client:
                task_status.started(client)
                await trio.sleep_forever()

        thread = TrioThread[AsyncClient]("trioquorum client")
        try:
            client = thread.start(live)
        except BaseException:
            callbacks.stop()
            raise
        return _Running(os.getpid(), thread, client, _Direct(client.shared_session, thread), callbacks)

    def close(self) -> None:
        """Close the session, if it is one of this process. Idempotent, bounded."""
        with self._starting:
            running, self._running = self._running, None
        atexit.unregister(self.close)
        if running is not None and running.pid == os.getpid():
            running.thread.stop()
            running.callbacks.stop()

    def run(self, work: Callable[[], Awaitable[T]]) -> T:
        """What ``work`` returns or raises, as a task in the client's loop; it is cancelled when this is interrupted."""
        try:
            return _run(self.running().thread, work)
        except ThreadEnded:
            raise RequestFailed(Code.SESSIONEXPIRED, "", "the client was closed") from None

    def call(self, function: Callable[[], T]) -> T:
        """What ``function`` returns, called between two steps of the client."""
        try:
            return self.running().thread.call(function)
        except ThreadEnded:
            raise RequestFailed(Code.SESSIONEXPIRED, "", "the client was closed") from None


class _Left(Exception):
    """The program has left its block by an error."""


@contextmanager
def _block(
    life: _Life, make: Callable[[], AbstractAsyncContextManager[Any]], shown_as: Callable[[Any], Any]
) -> Iterator[Any]:
    """An async block around one of a thread."""
    block = _Block()
    entered: Future[Any] = Future()
    leave, failed = trio.Event(), threading.Event()
    places = _BLOCKS.places

    async def stay() -> None:
        HELD_BY_THREAD.set(places)
        try:
            async with make() as value:
                block.shown = shown_as(value)
                entered.set_result(block.shown)
                try:
                    await leave.wait()
                finally:
                    if not leave.is_set():
                        block.end()
                if failed.is_set():
                    raise _Left
        except Exception as error:
            if entered.done():
                raise
            entered.set_exception(error)
        finally:
            if not entered.done():
                entered.set_exception(RequestFailed(Code.SESSIONEXPIRED, "", "the client was closed"))

    def give_up() -> None:
        if not entered.done():
            entered.set_exception(_lost())

    running = life.running()
    with _while_held(running.thread, give_up):
        task = running.thread.spawn(stay)
        try:
            value = entered.result()
        except BaseException:
            task.cancel()
            raise
    try:
        with block.entered():
            yield value
    except BaseException:
        failed.set()
        with suppress(Exception):  # The program's own exception takes precedence.
            running.leave(leave.set, task)
        raise
    running.leave(leave.set, task)


def _in_thread(work: Callable[[Any], T], shown_as: Callable[[Any], Any]) -> Callable[[Any], Awaitable[T]]:
    """``work`` of a thread, as a recipe takes it. It cannot be cancelled, so it is waited for."""

    if not callable(work):
        raise TypeError(f"the work is a function, not {work!r}")

    async def run(given: object) -> T:
        block = _Block()
        block.shown = shown_as(given)

        def in_block() -> T:
            with block.entered():
                return work(block.shown)

        async with task_group() as tasks:
            tasks.start_soon(_end_when_cancelled, block)
            try:
                result = await trio.to_thread.run_sync(in_block, limiter=trio.CapacityLimiter(math.inf))
            except RequestFailed:
                await trio.lowlevel.checkpoint_if_cancelled()  # Then this is only how the thread has noticed.
                raise
            tasks.cancel_scope.cancel()
        return result

    return run


async def _end_when_cancelled(block: _Block) -> None:
    try:
        await trio.sleep_forever()
    finally:
        block.end()


def _plain(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate["Client", P], T]:
    """A call that waits for one reply, unless it is to do the same for other nodes too."""

    def call(self: "Client", /, *args: Any, **options: Any) -> T:
        args, options = self._as_callbacks(args), dict(zip(options, self._as_callbacks(options.values()), strict=True))
        if options.get("parents") or options.get("recursive"):
            return self._life.run(partial(method, self._client, *args, **options))
        return _finished(method(self._direct, *args, **options))

    return cast("Callable[Concatenate[Client, P], T]", update_wrapper(call, method))


def _task(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate["Client", P], T]:
    """A call that asks more than once."""

    def call(self: "Client", /, *args: Any, **options: Any) -> T:
        args, options = self._as_callbacks(args), dict(zip(options, self._as_callbacks(options.values()), strict=True))
        return self._life.run(partial(method, self._client, *args, **options))

    return cast("Callable[Concatenate[Client, P], T]", update_wrapper(call, method))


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
        return _finished(super().commit())


class Reads(AsyncReads):
    """Many reads in one request."""

    def fetch(self) -> list[Found]:  # type: ignore[override]
        """Read all of it; one result for each, which is the code where there is nothing to read.

        Raises:
            RequestFailed: as every request; UNIMPLEMENTED by servers before 3.6.
        """
        return _finished(super().fetch())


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
        self._life = _Life(connect, on_state)
        self._view: Callable[[AsyncClient], AsyncClient] = lambda client: client

    def start(self) -> Self:
        """Open it, if it is not open.

        Raises:
            ConnectFailed: there is no session in time.
        """
        self._life.start()
        return self

    def close(self) -> None:
        """Close the session; its ephemerals go now. A program that ends does so automatically."""
        self._life.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def _client(self) -> AsyncClient:
        return self._view(self._life.running().client)

    @property
    def _direct(self) -> AsyncClient:
        running = self._life.running()
        return self._view(running.client).through(cast("Session", running.direct))

    def _as_callbacks(self, values: Any) -> tuple[Any, ...]:
        """Functions among the arguments are watchers."""
        return tuple(self._life.running().callbacks.wrap(each) if callable(each) else each for each in values)

    def _seen_as(self, view: Callable[[AsyncClient], AsyncClient]) -> "Client":
        other = object.__new__(type(self))
        other._life, other._view = self._life, view
        return other

    def below(self, path: str) -> "Client":
        """A client of the same session for which ``path`` is the whole tree; ``ensure("/")`` makes it."""
        return self._seen_as(lambda client: self._view(client).below(path))

    def this_session(self) -> "Client":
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
        client, (told,) = self._client, self._as_callbacks((watcher,))
        self._life.call(lambda: client.forget(path, told))

    def call(self, op: Op, body: bytes, decode: Decode[T]) -> T:
        """Any other request: its encoded record, and what decodes the body of its reply. It knows no chroot.

        Raises:
            RequestFailed: as every request.
        """
        return _finished(self._direct.call(op, body, decode))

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
        self._life.call(lambda: client.set_hosts(hosts))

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
        client, (told,) = self._client, self._as_callbacks((listener,))
        listening = client.listen(told)
        self._life.call(listening.__enter__)
        try:
            yield
        finally:
            self._life.call(partial(listening.__exit__, None, None, None))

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


# Recipes: those of ``trioquorum.client.recipes``, by the same names.


class _Recipe:
    """One object of the async recipes, for each time that the client is open."""

    _kind: Callable[..., Any]

    def __init__(self, client: Client, *args: Any, **options: Any) -> None:
        self._client = client
        self._args, self._options = args, options
        self._made: tuple[AsyncClient | None, Any] = (None, None)

    @property
    def _life(self) -> _Life:
        return self._client._life

    @property
    def _recipe(self) -> Any:
        opened = self._life.running().client
        if self._made[0] is not opened:
            told = self._client._as_callbacks
            options = dict(zip(self._options, told(self._options.values()), strict=True))
            make = partial(type(self)._kind, self._client._client, *self._args, **options)
            self._made = opened, self._life.call(make)
        return self._made[1]


def _waits(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """A call of a recipe."""

    def call(self: _Recipe, /, *args: Any, **options: Any) -> T:
        return self._life.run(partial(method, self._recipe, *args, **options))

    return cast("Callable[Concatenate[Any, P], T]", update_wrapper(call, method))


def _holds(
    method: Callable[Concatenate[Any, P], AbstractAsyncContextManager[Any]],
    shown: Callable[[Any, Any], T],
) -> Callable[Concatenate[Any, P], AbstractContextManager[T]]:
    """A block of a recipe; the program gets what ``shown`` makes of the recipe here and of what the async one gives."""

    def block(self: _Recipe, /, *args: Any, **options: Any) -> AbstractContextManager[T]:
        return _block(self._life, partial(method, self._recipe, *args, **options), partial(shown, self))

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
        self._life = recipe._life
        self._real = real

    def changed(self, timeout: float | None = None) -> bool:
        """Wait until it changes, with a timeout in seconds; whether it did, since this returned True last."""
        return _happens(self._life, self._real.changed, timeout)


def _happens(life: _Life, event: Callable[[], Awaitable[object]], timeout: float | None) -> bool:
    async def wait() -> bool:
        with trio.move_on_after(math.inf if timeout is None else timeout):
            await event()
            return True
        return False

    return life.run(wait)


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
        return cast("T", self._life.run(lambda: recipe.run(_in_thread(work, Holding), name)))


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
        self._life.run(lambda: recipe.run(_in_thread(work, lambda item: Holding(recipes.Place(item, 0)))))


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
        self._life.run(lambda: recipe.run(_in_thread(work, lambda entry: entry)))


class KeptCounter(_Followed):
    """A counter that follows every change."""

    @property
    def value(self) -> float:
        """The number as far as known here."""
        return cast("float", self._life.call(lambda: self._real.value))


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
        return _happens(self._life, self._recipe.wait, timeout)


class DoubleBarrier(_Recipe):
    """Begins and ends together."""

    _kind = recipes.DoubleBarrier
    together = _holds(recipes.DoubleBarrier.together, _as_it_is)


class Tree(_Followed):
    """A copy that follows every change."""

    @property
    def nodes(self) -> Mapping[str, recipes.Node]:
        """Path → node, as it is now."""
        return self._life.call(lambda: dict(self._real.nodes))

    @property
    def fresh(self) -> bool:
        """Whether it has followed every change so far: not while there is no connection."""
        return bool(self._real.fresh)

    def get(self, path: str) -> recipes.Node | None:
        """One node of it."""
        return cast("recipes.Node | None", self._real.nodes.get(path))

    def children(self, path: str) -> Sequence[str]:
        """Names of the children."""
        return cast("Sequence[str]", self._life.call(lambda: self._real.children(path)))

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
