"""Admission control: limits by client address and rate, listening addresses, and access to four-letter commands."""

import copy
import random
import socket
import struct
from contextlib import closing
from http import HTTPMethod
from typing import Any

import pytest

from tests.kit.launcher import WITHIN_S
from tests.kit.raw_clients import buffer, connect_frame, get_data, request, running, running_as, standalone, text
from trioquorum.config.peers_toml import parse_tables
from trioquorum.config.settings import FOUR_LETTER_WORDS, UNRESTRICTED_WORDS, Settings
from trioquorum.events import PAUSE_S, ClientFrameRefused, ClientsRefused, Events
from trioquorum.limits import Limits, Throttles
from trioquorum.server.client_port.addresses import bind_socket, plain_ip
from trioquorum.server.client_port.admission import REFUSALS_LOGGED_MAX, Admission, ConnectionThrottle, RefusalLog
from trioquorum.server.client_port.four_letter import refusal
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.transport import Address

# ----------------------------------------------------------------------------------------------------------------------
# Where clients come from and where they are waited for, in both families of addresses.


@pytest.mark.parametrize(
    ("shown", "meant"),
    [("::ffff:10.0.0.1", "10.0.0.1"), ("10.0.0.1", "10.0.0.1"), ("::1", "::1"), ("::ffff:1:2", "::ffff:1:2")],
)
def test_ipv4_mapped_address_is_unmapped(shown: str, meant: str) -> None:
    assert plain_ip(shown) == meant


@pytest.mark.realtime
@pytest.mark.parametrize("host", ["0.0.0.0", "::"])
def test_wildcard_address_is_dual_stack(host: str) -> None:
    with closing(bind_socket(host, 0)) as listener:
        listener.listen()
        port = listener.getsockname()[1]
        for to in ("127.0.0.1", "::1") if listener.family == socket.AF_INET6 else ("127.0.0.1",):
            socket.create_connection((to, port), timeout=WITHIN_S).close()


def test_ipv6_only_hostname_can_be_bound() -> None:
    try:
        found = socket.getaddrinfo("ip6-localhost", 0, type=socket.SOCK_STREAM)
    except OSError:
        pytest.skip("not applicable: this machine has no such name")
    if any(it[0] == socket.AF_INET for it in found):
        pytest.skip("not applicable: the name has an IPv4 address too")
    with closing(bind_socket("ip6-localhost", 0)) as listener:
        assert listener.getsockname()[0] == "::1"


@pytest.mark.realtime
async def test_ip_acl_matches_ipv4_client_on_dual_stack_port() -> None:
    by_ip = struct.pack(">ii", 1, 31) + text("ip") + text("127.0.0.1")
    async with running(None, Address("tcp", "::")) as server:
        client = await server.client()
        await client.send(request(1, 1, text("/mine") + buffer(b"x") + by_ip + bytes(4)) + get_data(2, "/mine"))
        assert [await client.reply(), await client.reply()] == [(1, 0), (2, 0)]
        assert " /127.0.0.1:" in await server.word("cons")


# How many sessions may be asked for in a time: the bucket and the drops by chance, then on a real port.


def throttle(draw: float = 0.5, **rules: Any) -> ConnectionThrottle:
    """Return a throttle with a full bucket at 0 ms, whose random generator always returns ``draw``."""

    class Fixed(random.Random):
        def random(self) -> float:
            return draw

    return ConnectionThrottle(Throttles(**rules), Fixed(), 0)


@pytest.mark.slow
def test_connect_throttle_is_off_by_default() -> None:
    assert all(throttle().try_admit(1, 0) for _ in range(10_000))


def test_bucket_admits_up_to_token_count() -> None:
    bucket = throttle(connect_tokens=3, connect_fill_time_ms=10)
    assert [bucket.try_admit(1, 5) for _ in range(5)] == [True, True, True, False, False]
    assert bucket.deficit == 3


@pytest.mark.parametrize(("now_ms", "admitted"), [(10, 0), (11, 2), (19, 3), (25, 5), (1000, 6)])
def test_bucket_refills_up_to_capacity(now_ms: int, admitted: int) -> None:
    """Two tokens are added every 10 ms, pro rata; as in ZooKeeper, none is added yet at exactly 10 ms."""
    bucket = throttle(connect_tokens=6, connect_fill_time_ms=10, connect_fill_count=2)
    assert all(bucket.try_admit(1, 0) for _ in range(6))
    assert [bucket.try_admit(1, now_ms) for _ in range(10)].count(True) == admitted


def test_token_cost_is_weighted_by_session_type() -> None:
    """Tokens are counted in global sessions: the bucket holds two of them, or six local sessions."""
    rules = {"connect_tokens": 2, "connect_weights": True}
    bucket = throttle(**rules)
    new, again, local = (
        bucket.cost(renewal=False, local=False),
        bucket.cost(renewal=True, local=False),
        bucket.cost(renewal=False, local=True),
    )
    assert (new, again, local) == (3, 2, 1)
    assert [bucket.try_admit(new, 0) for _ in range(3)] == [True, True, False]
    bucket = throttle(**rules)
    assert [bucket.try_admit(local, 0) for _ in range(7)] == [True] * 6 + [False]
    bucket = throttle(**rules)
    assert [bucket.try_admit(again, 0) for _ in range(4)] == [True] * 3 + [False]
    assert throttle(connect_tokens=2).cost(renewal=False, local=False) == 1
    # No kind is cheaper than a local session.
    dear = throttle(**rules, connect_weight_local=5)
    assert (dear.cost(renewal=False, local=False), dear.cost(renewal=True, local=False)) == (5, 5)


def test_drop_probability_follows_load() -> None:
    """The probability grows once per freeze time while the bucket is empty, and shrinks while it is nearly full."""
    bucket = throttle(
        connect_tokens=10,
        connect_fill_time_ms=1_000_000,
        connect_fill_count=10,
        connect_freeze_time_ms=100,
        connect_drop_increase=0.4,
        connect_drop_decrease=0.3,
        connect_decrease_ratio=0.5,
    )
    assert all(bucket.try_admit(1, 0) for _ in range(10))
    for now_ms, drop in ((100, 0.0), (101, 0.4), (150, 0.4), (201, 0.4), (202, 0.8), (400, 1.0), (600, 1.0)):
        assert not bucket.try_admit(1, now_ms)
        assert bucket.refusal_probability == pytest.approx(drop), now_ms
    # Full again: dropped by chance until the share is below what chance says.
    answers = [bucket.try_admit(1, now_ms) for now_ms in (2_000_000, 2_000_050, 2_000_101, 2_000_202)]
    assert answers == [False, False, True, True]
    assert bucket.refusal_probability == pytest.approx(0.1)
    # Six of ten are missing, which is more than the ratio: the share stays.
    assert all(bucket.try_admit(1, 2_000_203) for _ in range(4))
    assert bucket.try_admit(1, 2_000_400)
    assert bucket.refusal_probability == pytest.approx(0.1)


def test_dropped_connection_consumes_no_token() -> None:
    bucket = throttle(draw=0.0, connect_tokens=1, connect_fill_time_ms=10, connect_freeze_time_ms=5)
    assert bucket.try_admit(1, 0)
    assert not bucket.try_admit(1, 6)
    deficit = bucket.deficit
    assert not bucket.try_admit(1, 7)
    assert bucket.deficit == deficit


@pytest.mark.realtime
async def test_sessions_above_rate_limit_are_rejected() -> None:
    """No reply is sent. Existing sessions continue, and a connection that requests no session costs no token."""
    rules = Throttles(connect_tokens=2, connect_fill_time_ms=1_000_000_000)
    async with running_as(standalone(throttles=rules)) as server:
        strangers = [await server.stranger() for _ in range(3)]
        clients = [await server.client() for _ in range(2)]
        for late in strangers:
            await late.send(connect_frame())
            assert await late.rest() == b""
        again = await server.stranger()
        await again.send(connect_frame(session=clients[0].session, password=clients[0].password))
        assert await again.rest() == b""
        assert server.reasons() == ["session rate limit exceeded"] * 4
        assert await server.figure("connection_rejected") == 4
        assert await server.figure("connection_token_deficit") == 2
        for client in clients:
            await client.assert_alive()


# The log says why clients are refused, and not a thousand times.


def test_refusal_log_is_rate_limited_per_address_and_reason() -> None:
    now, seen = 0.0, []
    refusals = RefusalLog(Events(seen.append), lambda: now)
    for port in range(5):
        refusals.report(f"10.0.0.1:{port}", "too many", "10.0.0.1")
    refusals.report("10.0.0.1:9", "a wrong password", "10.0.0.1")
    assert [(event.address, event.untold) for event in seen] == [("10.0.0.1:0", 0), ("10.0.0.1:9", 4)]
    now = PAUSE_S
    refusals.report("10.0.0.1:7", "too many", "10.0.0.1")
    assert len(seen) == 3


def test_refusal_log_is_bounded_across_addresses() -> None:
    seen: list[object] = []
    refusals = RefusalLog(Events(seen.append), lambda: 0.0)
    for number in range(1000):
        refusals.report(f"10.0.{number}.1:1", "too many")
    assert len(seen) == REFUSALS_LOGGED_MAX


def test_foreign_protocols_do_not_hide_an_oversized_request():
    seen, throttle = [], ConnectionThrottle(Throttles(), random.Random(0), 0)
    admission = Admission(Limits(), ServerStats(), Events(seen.append), throttle, lambda: 0.0)
    for number, protocol in enumerate(["HTTP"] * 2 * REFUSALS_LOGGED_MAX + [""]):
        event = ClientFrameRefused(address="", session=0, size_bytes=2, limit_bytes=1, protocol=protocol)
        admission.log_refused_frame(event, f"10.0.0.{number}")
    assert [event.protocol for event in seen] == ["HTTP"] * REFUSALS_LOGGED_MAX + [""]


async def send_repeatedly(data):
    """Send ``data`` on three connections, and return the server's warnings."""
    async with running() as server:
        for _ in range(3):
            client = await server.stranger()
            await client.send(data)
            assert await client.rest() == b""
        assert await server.figure("frames_refused") == 3
        return [event for event in server.seen if isinstance(event, ClientFrameRefused | ClientsRefused)]


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("data", "protocol"),
    [
        *((f"{method} / HTTP/1.1\r\n\r\n".encode(), "HTTP") for method in (*HTTPMethod, "PRI")),
        (bytes.fromhex("16030100c8010000c40303"), "TLS"),
        (bytes.fromhex("16030305c8010005c40303"), "TLS"),
        (b"PROXY TCP4 127.0.0.1 127.0.0.1 50000 2181\r\n", "PROXY"),
        (b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0", "PROXY"),
    ],
)
async def test_foreign_protocol_is_named_once_a_minute(data, protocol):
    (warning,) = await send_repeatedly(data)
    assert isinstance(warning, ClientFrameRefused), "a port scan must not raise the alert for refused clients"
    assert warning.protocol == protocol


@pytest.mark.realtime
async def test_oversized_frame_is_logged_once_a_minute():
    (warning,) = await send_repeatedly((2 << 20).to_bytes(4))
    assert (warning.size_bytes, warning.protocol) == (2 << 20, "")


@pytest.mark.realtime
async def test_frame_of_an_open_session_is_not_taken_for_a_foreign_protocol():
    async with running() as server:
        await (client := await server.client()).send(b"GET ")
        assert await client.rest() == b""
        (warning,) = (event for event in server.seen if isinstance(event, ClientFrameRefused))
        assert (warning.session, warning.protocol) == (client.session, "")


@pytest.mark.realtime
async def test_auth_failure_is_logged_without_secret() -> None:
    async with running() as server:
        client = await server.client()
        await client.send(request(-4, 100, struct.pack(">i", 0) + text("nonsense") + buffer(b"me:secret")))
        assert await client.replies() == [(-4, -115)]
        [report] = [event for event in server.seen if isinstance(event, ClientsRefused)]
        assert "'nonsense'" in report.reason
        assert "secret" not in report.reason


# ----------------------------------------------------------------------------------------------------------------------
# Who is answered which four-letter word.

TELLING = FOUR_LETTER_WORDS - UNRESTRICTED_WORDS
HERE = ("127.0.0.1", "127.3.2.1", "::1", "")
ELSEWHERE = ("192.0.2.1", "2001:db8::1", "fe80::1%eth0")


@pytest.mark.parametrize("ip", ELSEWHERE)
def test_sensitive_words_are_denied_to_remote_clients(ip: str) -> None:
    settings = Settings()
    assert {word for word in FOUR_LETTER_WORDS if refusal(settings, word, ip)} == TELLING
    message = refusal(settings, "dump", ip)
    assert message.startswith("dump is not executed because it is not in the whitelist.\n")
    assert "4lw.commands.whitelist" in message


@pytest.mark.parametrize("ip", HERE)
def test_all_words_are_allowed_on_loopback(ip: str) -> None:
    settings = Settings()
    assert not any(refusal(settings, word, ip) for word in FOUR_LETTER_WORDS)


@pytest.mark.parametrize("ip", [*HERE, *ELSEWHERE])
@pytest.mark.parametrize("words", [frozenset(("dump", "stat")), frozenset(), UNRESTRICTED_WORDS])
def test_explicit_whitelist_applies_to_all_addresses(ip: str, words: frozenset[str]) -> None:
    settings = Settings(four_letter_words=words)
    assert {word for word in FOUR_LETTER_WORDS if not refusal(settings, word, ip)} == words


def test_a_copy_of_the_default_settings_has_no_whitelist() -> None:
    for settings in (copy.deepcopy(Settings()), parse_tables({}).ensemble):
        assert not refusal(settings, "dump", "127.0.0.1")


def test_status_words_are_allowed_by_default() -> None:
    assert {"srvr", "mntr", "conf"} <= UNRESTRICTED_WORDS
