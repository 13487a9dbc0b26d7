"""Client authentication on a real server: with raw frames, against ZooKeeper's responses, and with our client."""

import subprocess
import sys
from pathlib import Path

import anyio
import pytest
import trio
from anyio.abc import ByteStream

from tests.kit.auth import (
    AUTHFAILED,
    INVALIDACL,
    NOAUTH,
    OK,
    PROVE_FIRST,
    addauth,
    ask,
    create_with,
    login,
    read_of,
    serving,
    who,
)
from tests.kit.certificates import SERVER_NAME, Authority, subject
from tests.kit.launcher import WITHIN_S, four_letter, free_ports, wait_until
from tests.kit.raw_clients import AsyncRaw, Server, exists
from tests.server.pipeline.auth_requests import CONFIG, DEMANDING, JAAS, answers
from tests.server.tls.tls_server import serving as serving_tls, settings
from trioquorum.client import State, connect, connect_tcp
from trioquorum.client.core import Core, StateChanged
from trioquorum.client.login import PasswordLogin
from trioquorum.config.security import AuthSettings
from trioquorum.errors import Code, ConnectFailed, RequestFailed
from trioquorum.events import ClientsRefused
from trioquorum.server.pipeline.auth import SASL_FAILURES_MAX
from trioquorum.tree.acl import digest_id
from trioquorum.wire.client import frame, reply
from trioquorum.wire.records import Acl, ConnectResponse, Op, SaslToken, WhoAmIResponse
from trioquorum.wire.sasl import DigestServer

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# Who clients are: schemes, SASL, what a server demands; asked of a real server over sockets, frame by frame.

HERE = ("ip", "127.0.0.1")
USERS = {"bob": "secret", "al": 'pass,word"\\', "super": "admin"}
SASL = AuthSettings(sasl_users=USERS)
ALL = 31


async def fails(server: Server, client: AsyncRaw, code: int | None) -> None:
    """Check that the connection was closed and, unless authentication is required, that another client is served."""
    assert await client.rest() == b""
    if code != PROVE_FIRST:
        assert await who(await server.client()) == [HERE]


# Schemes


async def test_addauth() -> None:
    async with serving(super_digest=digest_id(b"root:pw")) as server:
        client = await server.client()
        assert await who(client) == [HERE]
        assert await addauth(client, "ip", b"10.0.0.1") == OK  # nothing is gained by it
        assert await addauth(client, "ensemble", b"whatever") == OK
        assert await addauth(client, "digest", b"bob:secret") == OK
        assert await addauth(client, "digest", b"bob:secret") == OK
        assert await who(client) == [HERE, ("digest", "bob")]
        assert await addauth(client, "digest", b"root:pw") == OK
        assert await who(client) == [HERE, ("digest", "bob"), ("super", ""), ("digest", "root")]


@pytest.mark.parametrize("scheme", ["world", "sasl", "x509", "super", "auth", "nosuch", ""])
async def test_addauth_with_unsupported_scheme_fails(scheme: str) -> None:
    async with serving(SASL) as server:
        client = await server.client()
        assert await addauth(client, scheme, b"bob") == AUTHFAILED
        await fails(server, client, AUTHFAILED)


async def test_wrong_ensemble_name_closes_connection_without_reply() -> None:
    """An error would end the client's session; without a reply, the client tries the next server."""
    async with serving(AuthSettings(ensemble_names=frozenset(("blue", "green")))) as server:
        client = await server.client()
        assert await addauth(client, "ensemble", b"green") == OK
        assert await addauth(client, "ensemble", b"") == OK
        assert await addauth(client, "ensemble", b"red") is None
        await fails(server, client, None)


async def test_sha256_digest_algorithm() -> None:
    settings = AuthSettings(digest_algorithm="SHA-256")
    async with serving(settings, super_digest=digest_id(b"root:pw", "sha256")) as server:
        client = await server.client()
        assert await addauth(client, "digest", b"root:pw") == OK
        assert ("super", "") in await who(client)
        assert await ask(client, Op.CREATE, create_with("/a", (ALL, "auth", ""))) is not None
        answer = await ask(client, Op.GET_ACL, read_of("/a")[:-1])
        assert answer is not None
        assert digest_id(b"root:pw", "sha256").encode() in answer[1]


async def test_disabled_digest_scheme_is_rejected() -> None:
    async with serving(AuthSettings(digest_enabled=False)) as server:
        client = await server.client()
        answer = await ask(client, Op.CREATE, create_with("/a", (ALL, "digest", "bob:x")))
        assert answer is not None
        assert answer[0] == INVALIDACL
        assert await addauth(client, "digest", b"bob:secret") == AUTHFAILED


async def test_skip_acl_disables_checks() -> None:
    async with serving(AuthSettings(skip_acl=True)) as server:
        first, second = await server.client(), await server.client()
        await addauth(first, "digest", b"bob:secret")
        assert await ask(first, Op.CREATE, create_with("/a", (ALL, "auth", ""))) is not None
        answer = await ask(second, Op.GET_DATA, read_of("/a"))
        assert answer is not None
        assert answer[0] == OK


# SASL


@pytest.mark.parametrize("user", USERS)
async def test_sasl_login(user: str) -> None:
    async with serving(SASL) as server:
        client = await server.client()
        code, _ = await login(client, user, USERS[user])
        assert code == OK
        assert await who(client) == [HERE, ("sasl", user)]


@pytest.mark.parametrize(("user", "password"), [("bob", "wrong"), ("bob", ""), ("nobody", "secret"), ("", "")])
async def test_failed_sasl_returns_auth_failed_and_disconnects(user: str, password: str) -> None:
    async with serving(SASL) as server:
        client = await server.client()
        assert await login(client, user, password) == (AUTHFAILED, SaslToken(None).encode())
        await fails(server, client, AUTHFAILED)


async def test_failed_required_sasl_closes_session() -> None:
    async with serving(AuthSettings(sasl_users=USERS, required_schemes=frozenset(("sasl",)))) as server:
        client = await server.client()
        assert await login(client, "bob", "wrong") == (PROVE_FIRST, SaslToken(None).encode())
        assert await client.rest() == b""


async def test_failed_sasl_continues_unauthenticated_when_allowed() -> None:
    async with serving(AuthSettings(sasl_users=USERS, sasl_failures_allowed=True)) as server:
        client = await server.client()
        assert await login(client, "bob", "wrong") == (OK, SaslToken(None).encode())
        assert await who(client) == [HERE]


async def test_sasl_failures_are_limited() -> None:
    """kazoo treats the error reply as a challenge, and retries thousands of times a second."""
    async with serving(AuthSettings(sasl_users=USERS, sasl_failures_allowed=True)) as server:
        client = await server.client()
        await login(client, "bob", "wrong")
        codes = [(await ask(client, Op.SASL, SaslToken(b"").encode()))[0] for _ in range(SASL_FAILURES_MAX)]
        assert codes == [OK] * (SASL_FAILURES_MAX - 1) + [AUTHFAILED]
        assert await client.rest() == b""


async def test_sasl_is_rejected_without_configured_users() -> None:
    """A client would treat a reply without an error as a challenge, or as a successful login."""
    async with serving() as server:
        client = await server.client()
        assert await ask(client, Op.SASL, SaslToken(b"").encode()) == (AUTHFAILED, SaslToken(None).encode())
        assert await client.rest() == b""
        [refused] = [event.reason for event in server.seen if isinstance(event, ClientsRefused)]
        assert "this server has no SASL users" in refused


async def test_second_sasl_exchange_is_rejected() -> None:
    async with serving(SASL) as server:
        client = await server.client()
        assert (await login(client, "bob", "secret"))[0] == OK
        assert await ask(client, Op.SASL, SaslToken(b"").encode()) == (AUTHFAILED, SaslToken(None).encode())
        await fails(server, client, AUTHFAILED)


async def test_sasl_acls() -> None:
    settings = AuthSettings(sasl_users=USERS, sasl_super_users=frozenset(("al",)))
    async with serving(settings) as server:
        bob, al, chief, other = [await server.client() for _ in range(4)]
        for client, user in ((bob, "bob"), (al, "al"), (chief, "super")):
            await login(client, user, USERS[user])
        assert (await ask(bob, Op.CREATE, create_with("/auth", (ALL, "auth", ""))))[0] == OK  # type: ignore[index]
        assert (await ask(other, Op.CREATE, create_with("/bob", (ALL, "sasl", "bob"))))[0] == OK  # type: ignore[index]
        for path in ("/auth", "/bob"):
            codes = [await ask(client, Op.GET_DATA, read_of(path)) for client in (bob, al, chief, other)]
            assert [answer[0] for answer in codes if answer] == [OK, OK, OK, NOAUTH]
        assert await who(al) == [HERE, ("sasl", "al"), ("super", "")]
        bad = await ask(bob, Op.CREATE, create_with("/bad", (ALL, "sasl", "a/b@c@d")))
        assert bad is not None
        assert bad[0] == INVALIDACL


async def test_sasl_any_user_acl() -> None:
    """The ``auth`` scheme does not expand to the identity that all SASL users share."""
    settings = AuthSettings(sasl_users=USERS | {"all": "pw"}, sasl_any_user="all")
    async with serving(settings) as server:
        bob, al, everybody, other = [await server.client() for _ in range(4)]
        for client, user, password in ((bob, "bob", "secret"), (al, "al", USERS["al"]), (everybody, "all", "pw")):
            await login(client, user, password)
        await ask(other, Op.CREATE, create_with("/all", (ALL, "sasl", "all")))
        await ask(bob, Op.CREATE, create_with("/mine", (ALL, "auth", "")))
        assert (await ask(everybody, Op.CREATE, create_with("/theirs", (ALL, "auth", ""))))[0] == OK  # type: ignore[index]
        shared = [await ask(client, Op.GET_DATA, read_of("/all")) for client in (bob, al, everybody, other)]
        assert [answer[0] for answer in shared if answer] == [OK, OK, OK, NOAUTH]
        mine = [await ask(client, Op.GET_DATA, read_of("/mine")) for client in (bob, al, everybody, other)]
        assert [answer[0] for answer in mine if answer] == [OK, NOAUTH, NOAUTH, NOAUTH]


async def test_sasl_acl_is_invalid_without_sasl() -> None:
    async with serving() as server:
        answer = await ask(await server.client(), Op.CREATE, create_with("/a", (ALL, "sasl", "bob")))
        assert answer is not None
        assert answer[0] == INVALIDACL


# What a server demands


@pytest.mark.parametrize("op", [Op.PING, Op.EXISTS, Op.CREATE, Op.CLOSE_SESSION, Op.WHO_AM_I, Op.SYNC, 99])
async def test_unauthenticated_requests_are_rejected_when_auth_is_required(op: int) -> None:
    async with serving(AuthSettings(required_schemes=frozenset(("digest",)))) as server:
        client = await server.client()
        await client.send(exists(1)[:4] + (1).to_bytes(4) + op.to_bytes(4, "big", signed=True) + exists(1)[12:])
        assert await client.reply() == (1, PROVE_FIRST)
        await fails(server, client, PROVE_FIRST)


async def test_client_with_required_scheme_is_served() -> None:
    settings = AuthSettings(required_schemes=frozenset(("digest", "sasl")), sasl_users=USERS)
    async with serving(settings) as server:
        first, second, third = [await server.client() for _ in range(3)]
        assert await addauth(first, "digest", b"bob:secret") == OK
        assert await who(first) == [HERE, ("digest", "bob")]
        assert (await login(second, "bob", "secret"))[0] == OK
        assert await who(second) == [HERE, ("sasl", "bob")]
        assert await addauth(third, "ip", b"") == OK
        answer = await ask(third, Op.WHO_AM_I)
        assert answer is not None
        assert answer[0] == PROVE_FIRST


# ----------------------------------------------------------------------------------------------------------------------
# The same questions to the same configuration have the answers that Apache ZooKeeper 3.8 gave.

RECORDED = Path(__file__).parent / "recorded"


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("name", "more"), [("open", ""), ("demanding", DEMANDING)])
def test_auth_responses_match_zookeeper_recording(name: str, more: str, tmp_path: Path) -> None:
    [port] = free_ports(1)
    (tmp_path / "jaas.conf").write_text(JAAS)
    config = f"tickTime=2000\ndataDir={tmp_path}\nclientPort={port}\nclientPortAddress=127.0.0.1\n{CONFIG}{more}"
    (tmp_path / "zoo.cfg").write_text(config.format(jaas=tmp_path / "jaas.conf"))
    command = [sys.executable, "-m", "trioquorum", "serve", "--config", str(tmp_path / "zoo.cfg")]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until("the server serves", lambda: "Mode" in four_letter(port, "srvr"))
            found = list(answers(port))
        finally:
            server.terminate()
    assert found == (RECORDED / f"{name}.txt").read_text().splitlines()


# ----------------------------------------------------------------------------------------------------------------------
# Our own client proves who it is, by SASL and by certificate, to a real server and again to the next one.

AUTH = AuthSettings(sasl_users={"bob": "secret"}, required_schemes=frozenset(("sasl",)))


async def test_client_authenticates_with_sasl() -> None:
    async with serving(AUTH) as server:
        states: list[State] = []
        async with connect_tcp(f"127.0.0.1:{server.port}", sasl=("bob", "secret"), on_state=states.append) as client:
            who = await client.call(Op.WHO_AM_I, b"", WhoAmIResponse.decode_from)
            assert [(each.scheme, each.user) for each in who.clients or []] == [("ip", "127.0.0.1"), ("sasl", "bob")]
            await client.create("/mine", b"1", acl=[Acl(31, "auth", "")])
            assert (await client.get("/mine"))[0] == b"1"
        assert states == [State.CONNECTED, State.CLOSED]


async def test_client_reauthenticates_after_reconnect() -> None:
    async with serving(AUTH) as server:
        streams: list[ByteStream] = []

        async def dial() -> ByteStream:
            streams.append(await anyio.connect_tcp("127.0.0.1", server.port))
            return streams[-1]

        async with connect(dial, sasl=("bob", "secret")) as client:
            session = client.session
            await client.create("/mine", b"1", acl=[Acl(31, "auth", "")])
            await streams[0].aclose()
            with trio.fail_after(WITHIN_S):
                while len(streams) < 2 or client.state is not State.CONNECTED:
                    await trio.sleep(0.01)
            assert client.session == session
            assert (await client.get("/mine"))[0] == b"1"


@pytest.mark.parametrize(("sasl", "auth"), [(("bob", "wrong"), AUTH), (("bob", "secret"), AuthSettings())])
async def test_client_sasl_failure_raises_auth_failed(sasl: tuple[str, str], auth: AuthSettings) -> None:
    """The password is wrong, or the server has no password for the user."""
    async with serving(auth) as server:
        states: list[State] = []
        with pytest.raises(RequestFailed) as failed:
            async with connect_tcp(f"127.0.0.1:{server.port}", sasl=sasl, on_state=states.append):
                raise AssertionError("it has a session")
        assert failed.value.code is Code.AUTHFAILED
        assert states == [State.AUTH_FAILED]


def test_client_rejects_invalid_server_rspauth() -> None:
    core = Core(10_000, login=PasswordLogin("bob", "secret"))
    impostor = DigestServer({"bob": "guess"}, "n")
    core.hello()
    assert list(core.feed(frame(ConnectResponse(0, 10_000, 7, bytes(16)).encode() + b"\0"))) == []
    assert list(core.feed(reply(1, 0, 0, SaslToken(impostor.step(b"")).encode()))) == []
    assert not core.state.connected
    false = SaslToken(b"rspauth=00000000000000000000000000000000").encode()
    assert list(core.feed(reply(2, 0, 0, false))) == [StateChanged(State.AUTH_FAILED)]


async def test_client_authenticates_with_tls_certificate(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    certificate = ca.issue("bob.pem", common_name="bob")
    async with serving_tls(settings(ca)) as server:
        hosts = f"127.0.0.1:{server.ports['tls']}"
        async with connect_tcp(hosts, tls=ca.client(certificate)) as client:
            who = await client.call(Op.WHO_AM_I, b"", WhoAmIResponse.decode_from)
            assert [each.user for each in who.clients or [] if each.scheme == "x509"] == [subject(certificate)]
            data = bytes(500_000)
            await client.create("/large", data)
            assert (await client.get("/large"))[0] == data


@pytest.mark.slow
async def test_client_rejects_server_hostname_mismatch(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    tls = settings(ca, client_auth="none")
    ca.issue("server.pem", SERVER_NAME)
    async with serving_tls(tls) as server:
        hosts = f"127.0.0.1:{server.ports['tls']}"
        with pytest.raises(ConnectFailed, match="certificate is not valid for"):
            async with connect_tcp(hosts, tls=ca.client(), connect_timeout_ms=3000):
                raise AssertionError("it trusts the server")
