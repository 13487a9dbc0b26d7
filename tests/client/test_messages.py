"""The messages for a newcomer's first mistakes say what to do."""

import pytest
from typer.testing import CliRunner

from tests.kit.launcher import free_ports
from trioquorum import cli
from trioquorum.client import RequestFailed, SessionExpiredError, blocking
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
