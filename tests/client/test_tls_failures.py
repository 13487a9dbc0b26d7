"""A failed TLS connection reports its cause, and closing it hides no exception."""

import anyio
import pytest

from tests.kit.certificates import Authority
from tests.server.tls.tls_server import serving as serving_tls, settings
from trioquorum.client import blocking, connect_tcp
from trioquorum.client.connecting.probes import closing
from trioquorum.client.connecting.servers import Server
from trioquorum.errors import ConfigError

pytestmark = pytest.mark.realtime

TIMEOUT_S = 30


async def first_failure(port, tls, caplog):
    """Return the first warning of a client that the server refuses."""
    async with connect_tcp(f"127.0.0.1:{port}", tls=tls, wait=False):
        with anyio.fail_after(TIMEOUT_S):
            while not (warnings := [line for line in caplog.messages if line.startswith("no connection")]):
                await anyio.sleep(0.01)
    return warnings[0]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("certificate", ["missing", "untrusted"])
async def test_refused_client_certificate_is_reported(tmp_path, caplog, certificate):
    ca = Authority(tmp_path)
    tls = ca.client(Authority(tmp_path, "other").issue("bob.pem") if certificate == "untrusted" else None)
    async with serving_tls(settings(ca)) as server:
        failure = await first_failure(server.ports["tls"], tls, caplog)
    assert "certificate" in failure or "unknown ca" in failure


@pytest.mark.slow
async def test_plaintext_client_on_tls_port_gets_a_hint(tmp_path, caplog):
    async with serving_tls(settings(Authority(tmp_path))) as server:
        assert "require TLS" in await first_failure(server.ports["tls"], None, caplog)


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, ValueError])
async def test_failed_tls_shutdown_does_not_replace_an_exception(tmp_path, error):
    """An unread reply makes the TLS shutdown fail."""
    ca = Authority(tmp_path)

    async def raise_with_reply_in_flight(dial):
        async with closing(await dial()) as stream:
            await stream.send(b"ruok")
            raise error

    async with serving_tls(settings(ca, client_auth="none")) as server:
        with pytest.raises(error):
            await raise_with_reply_in_flight(Server("127.0.0.1", server.ports["tls"], ca.client()))


@pytest.mark.parametrize("tls", [True, "ca.pem"])
def test_tls_argument_must_be_a_context(tls):
    with pytest.raises(ConfigError, match="SSLContext"):
        connect_tcp("127.0.0.1:1", tls=tls)
    with pytest.raises(ConfigError, match="SSLContext"):
        blocking.Client("127.0.0.1:1", tls=tls, wait=False).start()
