"""TLS handshakes in memory, between two SSL contexts."""

import ssl
from contextlib import suppress


def shake_hands(server: ssl.SSLContext, client: ssl.SSLContext) -> dict[str, object] | None:
    """Run an in-memory handshake, and return the client certificate that the server received."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)]
    waiting = list(ends)
    for _ in range(6):
        for end in list(waiting):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            waiting.remove(end)
    assert waiting == []
    return ends[1].getpeercert()


def negotiate(server, client):
    """Run a handshake in memory, and return the cipher suite."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)]
    for end in ends * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    for end in ends:
        end.do_handshake()
    return ends[1].cipher()[0]
