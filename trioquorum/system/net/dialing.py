"""Opens a TCP connection to a host with several addresses, for peers, backups and the commands' HTTP requests.

An address whose packets are dropped gives no error, and the caller's timeout may be as short as a second. So the next
address is tried while the earlier attempts are still running, and the first connection wins. A timeout per address
would be simpler, but it would either use up the caller's time or fail over a slow link. Unlike in RFC 8305, the
families are not interleaved, because ``ip`` ACLs and firewalls depend on the source address.

The client must also run on asyncio, and has the same rule in ``client/connecting/servers.py``.
"""

import errno
import math
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

import trio

from trioquorum.system.net.host_names import (
    REFRESH_TIMEOUT_S,
    Place,
    list_cached_addresses,
    resolve_host,
    resolve_host_blocking,
)
from trioquorum.system.platforms.sockets import WOULD_BLOCK, socket_error

NEXT_ADDRESS_DELAY_S: Final = 0.25

SILENT_ADDRESS_TIMEOUT_S: Final = 2.0
"""The timeout of the earlier attempts once the last has failed, so that the caller learns that the host is down."""

Attempt = tuple[str, Callable[[], Awaitable[socket.socket]]]
"""A host, and the function that connects to it."""


async def connect_first(attempts: Sequence[Attempt]) -> tuple[int, socket.socket]:
    """Run ``attempts`` with staggered starts, and return the index and the socket of the first that succeeds.

    The delay is shortened if necessary, so that every attempt starts before the deadline of the caller's cancel scope.
    A failed attempt is repeated while another is pending, because a new leader opens its port after its followers dial.

    Raises:
        OSError: all attempts have failed. It has the ``errno`` of the last, and the ``strerror`` of each.
    """
    if len(attempts) == 1:
        return 0, await attempts[0][1]()
    connected: list[tuple[int, socket.socket]] = []
    errors: dict[int, OSError] = {}
    started: dict[trio.CancelScope, float] = {}

    async def run_attempt(index: int, failed: trio.Event) -> None:
        host, connect = attempts[index]
        try:
            with trio.CancelScope() as scope:
                started[scope] = trio.current_time()
                connected.append((index, await connect()))
                nursery.cancel_scope.cancel(reason="an address has accepted the connection")
                return
            errors[index] = OSError(errno.ETIMEDOUT, f"{host} timed out{describe_tried(host)}")
        except OSError as error:
            errors[index] = error
        failed.set()
        if index == len(attempts) - 1:
            for scope, started_at in started.items():
                scope.deadline = started_at + SILENT_ADDRESS_TIMEOUT_S
        while len(errors) < len(attempts):
            await trio.sleep(NEXT_ADDRESS_DELAY_S)
            with suppress(OSError):
                connected.append((index, await connect()))
                break
        nursery.cancel_scope.cancel(reason="an address has accepted the connection, or all have failed")

    remaining_s = max(0.0, trio.current_effective_deadline() - trio.current_time())
    try:
        async with trio.open_nursery() as nursery:
            for index in range(len(attempts)):
                nursery.start_soon(run_attempt, index, failed := trio.Event(), name="dial")
                with trio.move_on_after(min(NEXT_ADDRESS_DELAY_S, remaining_s / len(attempts))):
                    await failed.wait()
        if connected:
            return connected.pop(0)
    finally:
        for _, unused in connected:
            unused.close()
    raise OSError(errors[max(errors)].errno, ", ".join(str(errors[index].strerror) for index in sorted(errors)))


async def connect_host(host: str, port: int) -> socket.socket:
    """Return a non-blocking socket that is connected to one of the addresses of ``host``.

    Raises:
        OSError: the name does not resolve, or no address accepts the connection; ``strerror`` then names each of them.
    """
    return await _connect_any(await resolve_host(host, port))


def connect_host_blocking(host: str, port: int, timeout_s: float | None) -> socket.socket:
    """Connect like ``connect_host`` from synchronous code. ``timeout_s`` also becomes the timeout of the socket.

    Raises:
        OSError: the name does not resolve, or no address accepts the connection in time.
    """
    places = resolve_host_blocking(host, port)
    if len(places) == 1:
        return socket.create_connection((socket.getnameinfo(places[0][1], socket.NI_NUMERICHOST)[0], port), timeout_s)

    async def connect_in_time() -> socket.socket:
        with trio.move_on_after(math.inf if timeout_s is None else timeout_s):
            return await _connect_any(places)
        raise TimeoutError(f"timed out{_describe([name[0] for _, name in places])}")

    # The calling thread may be running Trio already, which cannot be nested.
    outcomes: SimpleQueue[Any] = SimpleQueue()
    trio.lowlevel.start_thread_soon(partial(trio.run, connect_in_time), outcomes.put, name="dial")
    connected: socket.socket = outcomes.get().unwrap()
    connected.settimeout(timeout_s)
    return connected


def describe_tried(*hosts: str) -> str:
    """Return the IP addresses of ``hosts`` as a suffix for the message of a timeout, if their names have several.

    Each host's addresses are sorted, so that the message stays the same while DNS rotates its answers.
    """
    addresses = [sorted(list_cached_addresses(host)) or [host] for host in hosts]
    return _describe([ip for each in addresses for ip in each]) if any(len(each) > 1 for each in addresses) else ""


async def look_up_tried(host: str, connected: Sequence[str] = ()) -> str:
    """Return ``describe_tried(host)`` after a connection attempt that has resolved the name by other means.

    If an address has ``connected``, only that one is named, because the later ones were not tried.
    """
    with trio.move_on_after(REFRESH_TIMEOUT_S), suppress(OSError):
        await resolve_host(host, 0)
    every = describe_tried(host)
    return _describe(list(connected)) if every and connected else every


def _describe(addresses: list[str]) -> str:
    return f" (tried {', '.join(dict.fromkeys(addresses))})"


async def _connect_any(places: Sequence[Place]) -> socket.socket:
    async def connect(family: socket.AddressFamily, name: tuple[Any, ...]) -> socket.socket:
        try:
            return await _connect(family, name)
        except OSError as error:
            raise OSError(error.errno, f"{name[0]} {error.strerror}") from None

    attempts = [(name[0], partial(connect, family, name)) for family, name in dict.fromkeys(places)]
    return (await connect_first(attempts))[1]


async def _connect(family: socket.AddressFamily, name: tuple[Any, ...]) -> socket.socket:
    connecting = socket.socket(family, socket.SOCK_STREAM)
    connected = False
    try:
        connecting.setblocking(False)
        code = connecting.connect_ex(name)
        if code in WOULD_BLOCK:
            await trio.lowlevel.wait_writable(connecting)
            code = connecting.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        else:
            await trio.lowlevel.checkpoint()
        # TCP self-connect: without a listener, the ephemeral port may equal the destination port.
        if code == 0 and connecting.getsockname() == connecting.getpeername():
            code = errno.ECONNREFUSED
        if code:
            raise socket_error(code)
        connected = True
        return connecting
    finally:
        if not connected:
            connecting.close()
