"""Host names for servers that must not wait for a name server.

When a machine is lost the name server may be lost with it, and the ensemble has to find a leader all the same. So the
last answer for each name is kept. There is one look-up of a name at a time, which nobody cancels: the threads of those
that take long would add up, and the disks need threads too. Who asks gets the new answer if it comes quickly, else the
last one; only where there is none the asker waits.
"""

from collections.abc import Awaitable, Callable, Hashable
from contextvars import copy_context
from ipaddress import ip_address
from socket import IPPROTO_TCP, NI_NAMEREQD, SOCK_STREAM, AddressFamily
from typing import Any, Final, TypeVar, cast

import trio

PATIENCE_S: Final = 0.2
"""The timeout for a name server if an earlier answer is known."""

KNOWN_MAX: Final = 1000
"""This many answers are kept; the oldest gives way."""

Place = tuple[AddressFamily, tuple[Any, ...]]
"""A family and an address of it, as sockets take them."""

_T = TypeVar("_T")


class _LookUp:
    """One question to the name server."""

    def __init__(self) -> None:
        self.began = trio.current_time()
        self.over = trio.Event()
        self.error: Exception | None = None


class _Names:
    """What is known in one run of Trio."""

    def __init__(self) -> None:
        self._known: dict[Hashable, object] = {}
        self._under_way: dict[Hashable, _LookUp] = {}

    async def answer(self, question: Hashable, ask: Callable[[], Awaitable[_T]]) -> _T:
        """What ``ask`` gives, or gave last."""
        look_up = self._under_way.get(question)
        if look_up is None:
            look_up = self._under_way[question] = _LookUp()
            # Nobody who asks may end it, so it belongs to the run. It ends when the system has an answer, or none.
            trio.lowlevel.spawn_system_task(  # noqa: TID251
                self._look_up, look_up, question, ask, name=f"look-up of {question}", context=copy_context()
            )
        if question not in self._known:
            await look_up.over.wait()
            if look_up.error is not None:
                raise look_up.error
        else:
            with trio.move_on_at(look_up.began + PATIENCE_S):
                await look_up.over.wait()
        return cast("_T", self._known[question])

    async def _look_up(self, look_up: _LookUp, question: Hashable, ask: Callable[[], Awaitable[object]]) -> None:
        await trio.lowlevel.checkpoint()
        try:
            found = await ask()
        except Exception as error:  # noqa: BLE001  (raised where it was asked)
            look_up.error = error
        else:
            self._known.pop(question, None)
            self._known[question] = found
            if len(self._known) > KNOWN_MAX:
                del self._known[next(iter(self._known))]
        finally:
            del self._under_way[question]
            look_up.over.set()


_NAMES: trio.lowlevel.RunVar[_Names | None] = trio.lowlevel.RunVar("trioquorum host names", None)


def _names() -> _Names:
    names = _NAMES.get()
    if names is None:
        names = _Names()
        _NAMES.set(names)
    return names


async def places_of(host: str, port: int) -> list[Place]:
    """Where ``host`` is, in the system's order of preference.

    Raises:
        OSError: the name does not resolve, and never did.
        UnicodeError: it is no host name.
    """

    async def ask() -> list[Place]:
        found = await trio.socket.getaddrinfo(host, port, type=SOCK_STREAM, proto=IPPROTO_TCP)
        return [(family, name) for family, _, _, _, name in found]

    if is_ip(host):
        return await ask()  # Nobody is asked.
    # Each port of a host is where the host is, so the answer counts for all of them.
    found = await _names().answer(host, ask)
    return [(family, (name[0], port, *name[2:])) for family, name in found]


async def name_of(ip: str) -> str:
    """The name that an address has.

    Raises:
        OSError: it has none.
    """

    async def ask() -> str:
        name, _ = await trio.socket.getnameinfo((ip, 0), NI_NAMEREQD)
        return name

    return await _names().answer((ip, "name"), ask)


def is_ip(host: str) -> bool:
    """Whether it is an address, and no name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
