"""The TLS handshakes of an admin port at an https:// address."""

import socket
import ssl

import trio

from trioquorum.errors import PeerProtocolError
from trioquorum.server.admin.state import ObservedPeer
from trioquorum.server.client_port.tls_clients import identify_client
from trioquorum.server.tls.contexts import Certificates
from trioquorum.system.net.tls_handshake import describe_tls_error


async def accept_tls(
    certificates: Certificates, timeout_s: float, state: ObservedPeer, stream: trio.abc.Stream, ip: str
) -> tuple[trio.abc.Stream, str] | None:
    """Return the encrypted stream of a client at ``ip``, and the subject of its certificate, empty if it has none.

    If the handshake fails, log the reason and return ``None``. A TCP health check, which sends nothing, is not logged.
    """
    secure = trio.SSLStream(stream, certificates.context(), server_side=True, https_compatible=True)
    reason = "it timed out"
    try:
        with trio.move_on_after(timeout_s):
            if isinstance(stream, trio.SocketStream) and not await stream.socket.recv(1, socket.MSG_PEEK):
                return None
            await secure.do_handshake()
            return secure, await identify_client(secure.getpeercert(True), certificates.settings, ip)
    except ConnectionError:
        return None
    except (trio.BrokenResourceError, PeerProtocolError) as error:
        reason = describe_tls_error(error.__cause__) if isinstance(error.__cause__, ssl.SSLError) else str(error)
    if state.clients is not None:
        state.clients.admission.log_disconnect(ip, f"TLS handshake on the admin port failed: {reason}", ip)
    return None
