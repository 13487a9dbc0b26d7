"""Host name resolution does not block on an unreachable name server."""

import socket
from collections.abc import Callable

import pytest
import trio
from trio.testing import MockClock

from trioquorum.system.net import host_names
from trioquorum.system.net.host_names import CACHE_ENTRIES_MAX, REFRESH_TIMEOUT_S, resolve_host, reverse_lookup


class NameServer(trio.abc.HostnameResolver):
    """Answers after ``delay_s`` with ``ip``, or with an error if there is none."""

    def __init__(self) -> None:
        self.ip: str | None = "10.0.0.1"
        self.delay_s = 0.0
        self.asked = 0
        self.at_once = 0
        trio.socket.set_custom_hostname_resolver(self)  # type: ignore[arg-type]  # until the end of the run

    async def _answer(self) -> str:
        self.asked += 1
        self.at_once += 1
        ip = self.ip
        await trio.sleep(self.delay_s)
        self.at_once -= 1
        if ip is None:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return ip

    async def getaddrinfo(self, host: object, port: object, *_: int) -> list[tuple[object, ...]]:
        del host
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (await self._answer(), port))]

    async def getnameinfo(self, sockaddr: tuple[object, ...], flags: int) -> tuple[str, str]:
        del sockaddr, flags
        return f"zk-{await self._answer()}", "0"


async def ip_of(name: str) -> str:
    ((family, place),) = await resolve_host(name, 2181)
    assert (family, place[1]) == (socket.AF_INET, 2181)
    return str(place[0])


async def test_changed_dns_result_is_used_immediately(autojump_clock: MockClock) -> None:
    server = NameServer()
    assert await ip_of("zk1") == "10.0.0.1"
    server.ip = "10.0.0.2"
    assert await ip_of("zk1") == "10.0.0.2"
    assert trio.current_time() == 0


@pytest.mark.parametrize("ask", [ip_of, reverse_lookup], ids=["address", "name"])
async def test_cached_result_is_used_while_dns_fails_or_is_slow(
    ask: Callable[[str], object], autojump_clock: MockClock
) -> None:
    server = NameServer()
    known = await ask("zk1")  # type: ignore[misc]
    server.ip = None
    assert await ask("zk1") == known  # type: ignore[misc]
    server.ip, server.delay_s = "10.0.0.2", 30.0
    for _ in range(100):
        assert await ask("zk1") == known  # type: ignore[misc]
    # The patience is that with one look-up, however many ask meanwhile.
    assert trio.current_time() == REFRESH_TIMEOUT_S
    assert (server.asked, server.at_once) == (3, 1)
    await trio.sleep(30)
    assert await ask("zk1") != known  # type: ignore[misc]


async def test_uncached_lookup_blocks_and_is_cancellable(autojump_clock: MockClock) -> None:
    server = NameServer()
    server.delay_s = 5.0
    for _ in range(4):
        with trio.move_on_after(1) as patience:
            await ip_of("zk1")
        assert patience.cancelled_caught
    assert await ip_of("zk1") == "10.0.0.1"
    assert trio.current_time() == 5
    assert server.asked == 1
    server.ip = None
    with pytest.raises(OSError, match="Temporary failure"):
        await ip_of("zk2")


async def test_ip_literal_needs_no_lookup(autojump_clock: MockClock) -> None:
    trio.socket.set_custom_hostname_resolver(None)
    assert await ip_of("10.0.0.7") == "10.0.0.7"


async def test_dns_cache_is_bounded(autojump_clock: MockClock) -> None:
    NameServer()
    for number in range(CACHE_ENTRIES_MAX + 10):
        await ip_of(f"zk{number}")
    assert len(host_names._dns_cache()._results) == CACHE_ENTRIES_MAX
