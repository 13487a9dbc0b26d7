"""The messages for a newcomer's first mistakes say what to do."""

import anyio
import pytest
from typer.testing import CliRunner

from tests.kit.launcher import free_ports
from trioquorum import cli
from trioquorum.client import RequestFailed, SessionExpiredError, blocking, connect_tcp
from trioquorum.errors import Code

pytestmark = pytest.mark.realtime


@pytest.mark.slow
def test_a_refused_connection_names_its_address_once():
    address = f"127.0.0.1:{free_ports(1)[0]}"
    message = " ".join(CliRunner().invoke(cli.app, ["ls", "/", "--hosts", address, "--wait", "2"]).stderr.split())
    assert (message.count("127.0.0.1"), "trioquorum serve" in message) == (1, True), message


def test_a_ttl_znode_names_the_missing_setting(client, path):
    with pytest.raises(RequestFailed, match="extended_types_enabled") as caught:
        client.create(path, ttl_ms=1000)
    assert caught.value.code is Code.UNIMPLEMENTED


def test_a_client_that_was_never_started_says_how_to_start_it():
    with pytest.raises(SessionExpiredError, match=r"call start\(\)"):
        blocking.Client().get("/")


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_call_on_a_closed_async_client_says_that_it_is_closed(backend, zookeeper):
    async def main():
        async with connect_tcp(zookeeper.hosts) as client:
            pass
        for call in (client.get, client.create):
            with pytest.raises(SessionExpiredError, match="the client was closed"):
                await call("/a")

    anyio.run(main, backend=backend)


@pytest.mark.parametrize("code", [code for code in Code if type(RequestFailed(code)) is not RequestFailed])
def test_an_error_with_a_fixed_code_needs_no_argument(code):
    kind = type(RequestFailed(code))
    for each in (kind, type("Derived", (kind,), {})):
        assert (each().code, str(each())) == (code, code.name)
        assert (each("a test").code, str(each("a test"))) == (code, f"{code.name}: a test")
        assert str(each(path="/a", reason="a test")) == str(each(code, "/a", "a test"))


@pytest.mark.parametrize("arguments", [(), ("a test",), (-4,)])
def test_the_base_error_asks_for_a_code(arguments):
    with pytest.raises(TypeError, match=r"such as Code\.CONNECTIONLOSS"):
        RequestFailed(*arguments)


@pytest.mark.parametrize("command", ["ls /", "status"])
def test_commands_accept_a_trailing_comma_and_name_a_space(command, server):
    def run(hosts):
        return CliRunner().invoke(cli.app, [*command.split(), "--ensemble", hosts])

    assert run(f"{server.hosts},").exit_code == 0
    assert "with commas, not spaces" in " ".join(run(f"{server.hosts} {server.hosts}").stderr.split())
