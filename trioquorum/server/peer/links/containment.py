"""Confines the failures of a third-party transport to the link on which they happen.

A peer handles the exceptions that ``trioquorum/transport.py`` specifies, and stops on any other, because an unknown
error may have left its state inconsistent. A transport holds none of that state, so its errors need not stop the peer.
``contain`` wraps a transport, its listeners and its links, so that the rest of the server sees only specified errors:

=========================  =============================================================================================
an unspecified error in    has this effect, and is logged with the transport's scheme
=========================  =============================================================================================
a method of a link         the link is broken: this call and all later ones raise ``LinkClosed``
``aclose``                 none
``connect``                it raises ``ConnectFailed``, and the peer dials again
``accept``                 it is called again; if it fails twice in a row, the address is bound again
``listen``                 it raises an ``OSError`` after which the peer retries, or lets another peer lead
=========================  =============================================================================================

Three kinds of exception always propagate: cancellation and interrupts, an ``InvariantViolation``, and the errors of the
peer's own callbacks, which ``deliver`` runs inside the transport. Catching those would hide a fault of the peer itself.

trioquorum's own links and listeners are not wrapped, even if a plug-in returns them. They are part of the server, and a
wrapper would add a call to every frame. The stream adapters are wrapped, because they run a plug-in's stream.
"""

import logging
import socket
import traceback
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

import trio

from trioquorum.errors import (
    ConfigError,
    ConnectFailed,
    LinkClosed,
    LocalProtocolError,
    PeerProtocolError,
    first_cause,
    name_cause,
)
from trioquorum.events import LogRateLimiter
from trioquorum.invariants import InvariantViolation
from trioquorum.transport import (
    Address,
    ByteLink,
    FrameHandler,
    GatheringLink,
    GuardedListener,
    Link,
    Listener,
    NowaitLink,
    PolledLink,
    Transport,
)

ACCEPT_RETRY_S: Final = 0.1

_LOGGER: Final = logging.getLogger("trioquorum.transport")
_PROPAGATED: Final = (trio.Cancelled, KeyboardInterrupt, GeneratorExit, InvariantViolation)
_RECEIVE_ERRORS: Final = (LinkClosed, PeerProtocolError)
_RESOLVER_ERRNO: Final = -abs(socket.EAI_FAIL)  # ``listening.is_unresolved`` tests the sign
_OWN_PACKAGES: Final = ("trioquorum", "trioquorum_transports")
_ADAPTER_MODULE: Final = "trioquorum_transports.streams"


def contain(transport: Transport) -> Transport:
    """Return ``transport`` in a wrapper that confines its failures, or unchanged if it is one of trioquorum's own."""
    return transport if _is_own(transport) else ContainedTransport(transport)


def _is_own(part: object) -> bool:
    module = type(part).__module__
    return module.partition(".")[0] in _OWN_PACKAGES and module != _ADAPTER_MODULE


class ErrorTranslator:
    """Turns the unspecified errors of the transport for ``scheme`` into specified ones, and logs them."""

    def __init__(self, scheme: str, rate_limiter: LogRateLimiter) -> None:
        self._scheme = scheme
        self._rate_limiter = rate_limiter

    @contextmanager
    def calling(
        self, method: str, specified: tuple[type[Exception], ...], replace: Callable[[str], Exception]
    ) -> Iterator[None]:
        """Run a call of ``method``. Unless an error is ``specified``, log it and raise ``replace(description)``."""
        try:
            yield
        except (*_PROPAGATED, *specified):  # type: ignore[misc]
            raise
        except BaseException as error:  # noqa: BLE001  (this is the boundary to foreign code)
            propagated, failure = error.split(_PROPAGATED) if isinstance(error, BaseExceptionGroup) else (None, error)
            replacement = None if failure is None else replace(self._report(method, failure))
            raise propagated or replacement or error from None  # noqa: ASYNC104 - a cancellation is propagated

    def _report(self, method: str, error: BaseException) -> str:
        """Log ``error``, with a rate limit because peers retry forever, and return its description."""
        cause = first_cause(error)
        description = f"the transport {self._scheme}:// failed in {method} with {name_cause(cause)}"
        if self._rate_limiter.is_due(self._scheme, method, type(cause)):
            places = "".join(f" ({it.filename}:{it.lineno})" for it in traceback.extract_tb(cause.__traceback__, -1))
            _LOGGER.error("%s%s", description, places, exc_info=error)
        return description

    async def close(self, part: Link | Listener) -> None:
        """Close a link or a listener, and only log a failure."""
        with suppress(LinkClosed), self.calling("aclose", (), LinkClosed):
            await part.aclose()


class ContainedTransport:
    """A ``Transport`` that raises only the specified errors, as do its listeners and links."""

    def __init__(self, inner: Transport) -> None:
        self._inner = inner
        self._rate_limiter = LogRateLimiter(trio.current_time)

    def with_credentials(self, token: str, tls: object) -> Transport:
        """Pass the WebSocket credentials on, if the transport takes them."""
        configure = getattr(self._inner, "with_credentials", None)
        return self if configure is None else contain(configure(token, tls))

    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:
        """``Transport.listen``."""
        errors = ErrorTranslator(address.scheme, self._rate_limiter)
        listen = partial(self._inner.listen, frame_bytes_max=frame_bytes_max)
        # After a resolver's error, an ensemble's member retries or lets another one lead. Other errors stop it.
        with errors.calling("listen", (OSError, ConfigError), partial(OSError, _RESOLVER_ERRNO)):
            listener = await listen(address)
            try:
                return listener if _is_own(listener) else ContainedListener(listener, listen, errors, frame_bytes_max)
            except BaseException:
                await errors.close(listener)  # noqa: ASYNC102 - it closes even when cancelled
                raise

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """``Transport.connect``."""
        errors = ErrorTranslator(address.scheme, self._rate_limiter)
        with errors.calling("connect", (LinkClosed,), ConnectFailed):
            link = await self._inner.connect(address, frame_bytes_max=frame_bytes_max)
            return await _contain_link(link, errors, frame_bytes_max)


class ContainedListener:
    """A ``Listener`` whose ``accept`` fails only after ``aclose``. ``listen`` binds a replacement for ``inner``."""

    def __init__(
        self,
        inner: Listener,
        listen: Callable[[Address], Awaitable[Listener]],
        errors: ErrorTranslator,
        frame_bytes_max: int,
    ) -> None:
        self.address = inner.address
        self.places = getattr(inner, "places", ())
        self.on_refused: Callable[[str, str], None] | None = None
        self._listen = listen
        self._errors = errors
        self._frame_bytes_max = frame_bytes_max
        self._is_closed = False
        self._inner: Listener | None = None
        self._adopt(inner)

    async def accept(self) -> Link:
        """``Listener.accept``."""
        has_failed = False
        while not self._is_closed:
            with suppress(LinkClosed), self._errors.calling("accept", (_ListenerClosed,), LinkClosed):
                return await self._accept_once()
            if not self._is_closed:
                await trio.sleep(ACCEPT_RETRY_S)
            if has_failed:
                await self._release()
            has_failed = True
        await trio.lowlevel.checkpoint()
        raise LinkClosed(f"{self.address}: the listener was closed")

    async def _accept_once(self) -> Link:
        listener = self._inner
        if listener is None:
            listener = await self._listen(self.address)
            self._adopt(listener)
            if self._is_closed:
                await self._release()
        try:
            link = await listener.accept()
        except LinkClosed:
            # A caller that cancels the peer may close its ports too, which is not a failure.
            await trio.lowlevel.checkpoint_if_cancelled()  # noqa: ASYNC120
            if self._is_closed:
                raise _ListenerClosed from None
            raise
        return await _contain_link(link, self._errors, self._frame_bytes_max)

    def _adopt(self, listener: Listener) -> None:
        self._inner = listener
        if isinstance(listener, GuardedListener):
            listener.on_refused = self._report_refusal

    def _report_refusal(self, address: str, reason: str) -> None:
        if self.on_refused is not None:
            self.on_refused(address, reason)

    async def _release(self) -> None:
        listener, self._inner = self._inner, None
        if listener is not None:
            await self._errors.close(listener)

    async def aclose(self) -> None:
        """``Listener.aclose``."""
        self._is_closed = True
        await self._release()


class _ListenerClosed(LinkClosed):
    """``accept`` has ended because of ``aclose``, which is the only specified reason."""


async def _contain_link(link: Link, errors: ErrorTranslator, frame_bytes_max: int) -> Link:
    try:
        return link if _is_own(link) else ContainedLink(link, errors, frame_bytes_max)
    except BaseException:
        await errors.close(link)  # noqa: ASYNC102 - it closes even when cancelled
        raise


class ContainedLink:
    """A ``Link`` that raises only the specified errors. It has the same optional methods as ``inner``."""

    def __init__(self, inner: Link, errors: ErrorTranslator, frame_bytes_max: int) -> None:
        self.remote = str(inner.remote)
        self._inner: Any = inner
        self._errors = errors
        self._frame_bytes_max = frame_bytes_max
        self._failure = ""
        # The server detects the optional interfaces by their attributes.
        if isinstance(inner, NowaitLink):
            self.send_nowait, self.send_rest = self._send_nowait, self._send_rest
        if isinstance(inner, GatheringLink):
            self.send_batch = self._send_batch
        if isinstance(inner, PolledLink):
            self.deliver = self._deliver
        if isinstance(inner, ByteLink):
            self.peek, self.read, self.write = self._peek, self._read, self._write

    @contextmanager
    def _calling(self, method: str, specified: tuple[type[Exception], ...] = (LinkClosed,)) -> Iterator[None]:
        if self._failure:
            raise LinkClosed(self._failure)
        with self._errors.calling(method, specified, self._break):
            yield

    def _break(self, reason: str) -> LinkClosed:
        """Refuse all further calls: after a failure, the link may have lost a frame or sent a part of one."""
        self._failure = self._failure or reason
        return LinkClosed(self._failure)

    async def send(self, frame: bytes) -> None:
        """``Link.send``."""
        is_oversized = len(frame) > self._frame_bytes_max
        with self._calling("send", (LinkClosed, LocalProtocolError) if is_oversized else (LinkClosed,)):
            await self._inner.send(frame)

    async def receive(self) -> bytes:
        """``Link.receive``."""
        with self._calling("receive", _RECEIVE_ERRORS):
            return _as_bytes(await self._inner.receive())

    async def aclose(self) -> None:
        """``Link.aclose``."""
        await self._errors.close(self._inner)

    def _send_nowait(self, frame: bytes) -> int | None:
        """Never raise, because the caller serves all links. The link's own task gets the error from its next call."""
        try:
            with self._calling("send_nowait"):
                left: int | None = self._inner.send_nowait(frame)
                return left
        except LinkClosed as error:
            self._break(str(error) or f"{self.remote}: the link is closed")
            return None

    async def _send_rest(self) -> None:
        with self._calling("send_rest"):
            await self._inner.send_rest()

    async def _send_batch(self, frames: Iterable[bytes]) -> None:
        with self._calling("send_batch"):
            await self._inner.send_batch(frames)

    async def _peek(self, count: int) -> bytes:
        with self._calling("peek", _RECEIVE_ERRORS):
            return _as_bytes(await self._inner.peek(count))

    async def _read(self, bytes_max: int) -> bytes:
        with self._calling("read", _RECEIVE_ERRORS):
            return _as_bytes(await self._inner.read(bytes_max))

    async def _write(self, data: bytes) -> None:
        with self._calling("write"):
            await self._inner.write(data)

    async def _deliver(self, take: FrameHandler, flush: Callable[[], None]) -> None:
        """Keep the callbacks' errors away from the transport, which could swallow them or be blamed for them."""
        own_errors: list[Exception] = []

        def call_back(callback: Callable[..., Any], *arguments: bytes) -> bool:
            try:
                return bool(callback(*arguments))
            except Exception as error:  # noqa: BLE001  (raised again below)
                own_errors.append(error)
                scope.cancel(reason="a callback of deliver has failed")
                return False

        def take_frame(frame: bytes) -> bool:
            return not own_errors and call_back(take, _as_bytes(frame))

        try:
            with self._calling("deliver", _RECEIVE_ERRORS), trio.CancelScope() as scope:
                await self._inner.deliver(take_frame, partial(call_back, flush))
        finally:
            if own_errors:
                raise own_errors[0] if len(own_errors) == 1 else ExceptionGroup("callbacks have failed", own_errors)


def _as_bytes(data: bytes) -> bytes:
    """Copy a mutable buffer, which the transport could reuse. Raise ``TypeError`` if ``data`` is not binary."""
    return data if type(data) is bytes else bytes(memoryview(data))
