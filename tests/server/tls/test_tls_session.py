"""TLS records of client sockets: their boundaries, partial sends, and the end of a session."""

import socket
from itertools import accumulate
from random import Random

import pytest

from tests.kit.tls_sessions import established
from trioquorum.system.net.tls_session import BATCH_BYTES, CLIENT_PIECE_BYTES, TlsSocket


@pytest.fixture
def pair():
    here, there = socket.socketpair()
    with here, there:
        here.setblocking(False)
        there.setblocking(False)
        yield here, there


def records_of(stream):
    at = 0
    while at < len(stream):
        end = at + 5 + int.from_bytes(stream[at + 3 : at + 5])
        yield stream[at:end]
        at = end


def read_available(sock, limit):
    try:
        return sock.recv(limit)
    except BlockingIOError:
        return b""


@pytest.mark.parametrize("seed", range(12))
def test_every_frame_starts_a_new_record(pair, seed):
    rng = Random(seed)
    here, there = pair
    here.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, rng.choice((4096, 1 << 20)))
    client, server = established(CLIENT_PIECE_BYTES)
    sock = TlsSocket(here, server)
    # The first size puts the second frame's length across the end of a batch.
    sizes = [BATCH_BYTES - 4 - seed % 5, *(rng.choice((0, 1, 20, CLIENT_PIECE_BYTES - 4, 70_000)) for _ in range(30))]
    frames = [size.to_bytes(4) + rng.randbytes(size) for size in sizes]
    queued, unsent, stream = list(frames), b"", b""
    while queued or unsent:
        count = rng.randrange(4)
        unsent, queued = unsent + b"".join(queued[:count]), queued[count:]
        unsent = unsent[sock.send(rng.choice((bytes, memoryview))(unsent)) :]
        stream += read_available(there, rng.choice((100, 1 << 16)))
    while more := read_available(there, 1 << 20):
        stream += more
    plaintexts = [client.decrypt(record) for record in records_of(stream)]
    assert b"".join(plaintexts) == b"".join(frames)
    assert set(accumulate(map(len, frames))) <= set(accumulate(map(len, plaintexts)))
    assert max(map(len, plaintexts)) <= CLIENT_PIECE_BYTES


def test_buffered_ciphertext_is_limited_to_one_batch(pair):
    here, there = pair
    client, server = established(CLIENT_PIECE_BYTES)
    sock, frame = TlsSocket(here, server), (8 << 20).to_bytes(4) + bytes(8 << 20)
    sent = sock.send(frame)
    assert sock.send(memoryview(frame)[sent:]) == 0
    assert 0 < len(sock._ciphertext) < 1.1 * BATCH_BYTES
    assert sent <= len(client.decrypt(there.recv(1 << 24))) <= sent + BATCH_BYTES


@pytest.mark.parametrize("step", [1, 7, 5000, 1 << 16])
def test_split_records_are_decrypted(pair, step):
    here, there = pair
    client, server = established(CLIENT_PIECE_BYTES)
    sock, received = TlsSocket(here, server), b""
    messages = [b"a", bytes(range(256)) * (80 if step > 7 else 1), b"bc"]
    stream = b"".join(map(client.encrypt, messages))
    for at in range(0, len(stream), step):
        there.sendall(stream[at : at + step])
        received += read_available(sock, 1 << 16)
    assert received == b"".join(messages)


@pytest.mark.parametrize("ending", ["close_notify", "garbage"])
def test_data_before_tls_close_is_delivered(pair, ending):
    here, there = pair
    client, server = established()
    sock, data = TlsSocket(here, server), client.encrypt(b"request")
    there.sendall(data + (client.close_notify() if ending == "close_notify" else b"\x17\x03\x03\0\x20" + bytes(32)))
    assert sock.recv(1 << 16) == b"request"
    assert here.recv(1) == b""  # readable, although the client has not closed its socket
    assert sock.recv(1 << 16) == b""
