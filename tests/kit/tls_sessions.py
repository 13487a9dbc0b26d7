"""Pairs of TLS sessions with a certificate that only the tests trust."""

import ssl
from functools import cache

import trustme

from trioquorum.system.net.tls_session import RECORD_BYTES_MAX, TlsSession


@cache
def _contexts():
    ca = trustme.CA()
    client, server = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client.check_hostname = False
    ca.configure_trust(client)
    ca.issue_cert("127.0.0.1").configure_cert(server)
    return client, server


def sessions(piece_bytes=RECORD_BYTES_MAX):
    """Return a client and a server session, before their handshake."""
    client, server = _contexts()
    return TlsSession(client, server_side=False), TlsSession(server, server_side=True, piece_bytes=piece_bytes)


def established(piece_bytes=RECORD_BYTES_MAX):
    """Return a client and a server session, after their handshake."""
    client, server = sessions(piece_bytes)
    while True:
        client.continue_handshake(server.take_output())
        if server.continue_handshake(client.take_output()):
            assert client.decrypt(server.take_output()) == b""  # session tickets
            return client, server
