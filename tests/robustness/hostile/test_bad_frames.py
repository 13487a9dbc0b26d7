"""Malformed conversations, recorded and mutated: the server replies or closes the connection, and keeps serving."""

import json
import random
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from tests.kit.raw_clients import (
    CLOSE,
    OPEN_ACL,
    PING,
    REPLY,
    AsyncRaw,
    Server,
    buffer,
    connect_frame,
    quorum,
    request,
    running,
    text,
)
from trioquorum.events import StateChanged

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# 32 malformed conversations recorded from Java ZooKeeper 3.8.0, replayed: the same codes, the same end closes.
#
# ``bad_frames.jsonl``: whether a session was opened first, what was sent then, (xid, error, frame bytes) of each reply,
# who closed. Zxids are left out: they depend on who else wrote.

CASES: list[dict[str, Any]] = [
    json.loads(line) for line in Path(__file__).with_name("bad_frames.jsonl").read_text().splitlines()
]

DIFFERENCES: dict[str, tuple[list[list[int]], str]] = {
    # Java hands its internal createSession to the pipeline and answers with a second ConnectResponse, which no client
    # can tell from a reply. Nobody sends it: we treat it like every opcode that clients do not have.
    "opcode -10 createSession from a client": ([[1, -6, 20]], "server"),
    # Java lets any client delete a container past all ACLs (it answers -8 only because this znode is protected). We
    # refuse the request itself and keep the connection.
    "deleteContainer (20) from a client": ([[1, -6, 20]], "client"),
}
"""Intentional differences from ZooKeeper: the expected replies, and which side closes the connection."""


async def replies_until_close_or_ping(client: AsyncRaw) -> tuple[list[list[int]], str]:
    """Return the replies and which side closes the connection; a reply to the final ping shows that it stayed open."""
    replies = []
    while (payload := await client.frame()) is not None:
        xid, _, err = REPLY.unpack_from(payload)
        replies.append([xid, err, 4 + len(payload)])
        if replies[-1] == [-2, 0, 20]:
            return replies[:-1], "client"
    return replies, "server"


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=[case["title"] for case in CASES])
async def test_malformed_frame_handling_matches_java(case: dict[str, Any]) -> None:
    async with running() as server:
        client = await (server.client() if case["session"] else server.stranger())
        await client.send(bytes.fromhex(case["sent"]))
        expected = DIFFERENCES.get(case["title"], (case["replies"], case["closes"]))
        if case["title"].startswith("length 0x000fffff"):
            with trio.move_on_after(0.1) as patience:
                await client.frame()
            assert patience.cancelled_caught, "the server waits for the rest of a frame that is allowed"
        elif case["title"].startswith("ping"):
            assert await client.reply() == (-2, 0)
        else:
            await trio.testing.wait_all_tasks_blocked(0.005)
            await client.send(PING)
            assert await replies_until_close_or_ping(client) == expected
        await client.stream.aclose()
        healthy = await server.client()
        await healthy.assert_alive()


async def test_frame_sent_byte_by_byte_is_reassembled() -> None:
    """The last recorded conversation, in the segments it was recorded in."""
    case = CASES[-1]
    async with running() as server:
        client = await server.client()
        for byte in bytes.fromhex(case["sent"]):
            await client.send(bytes((byte,)))
            await trio.testing.wait_all_tasks_blocked()
        assert await client.reply() == (1, 0)
        await client.assert_alive()


# ----------------------------------------------------------------------------------------------------------------------
# Mutated conversations: whatever arrives, the server answers or closes, and goes on.

PATHS = (
    "/",
    "/a",
    "/a/b",
    "/zookeeper",
    "/zookeeper/quota/a",
    "",
    "a",
    "/a/",
    "//",
    "/a/../b",
    "/\0",
    "/\ud7ff",
    "/é" * 20,
)
OPS = (*range(-12, 24), *range(98, 108), 2**31 - 1, -(2**31))
EDGES = (0, 1, -1, 3, -2, 5, 255, 2**31 - 1, -(2**31), 0x0FFFFF)


def integer(rng: random.Random) -> bytes:
    return struct.pack(">i", rng.choice(EDGES))


def long(rng: random.Random) -> bytes:
    return struct.pack(">q", rng.choice((0, 1, -1, 2**63 - 1, -(2**63), rng.getrandbits(62))))


def path(rng: random.Random) -> bytes:
    return text(rng.choice(PATHS))


def data(rng: random.Random) -> bytes:
    return buffer(rng.randbytes(rng.choice((0, 1, 30))))


def scheme(rng: random.Random) -> bytes:
    return text(rng.choice(("digest", "digest", "ip", "world", "sasl", "")))


def nothing(rng: random.Random) -> bytes:
    return struct.pack(">i", -1)


def flag(rng: random.Random) -> bytes:
    return bytes((rng.choice((0, 1, 2, 255)),))


def acl(rng: random.Random) -> bytes:
    return OPEN_ACL if rng.random() < 0.7 else struct.pack(">ii", 1, 31) + path(rng) + path(rng)


def paths(rng: random.Random) -> bytes:
    return struct.pack(">i", 2) + path(rng) + path(rng)


def multi(rng: random.Random) -> bytes:
    parts = b""
    for _ in range(rng.randrange(4)):
        op = rng.choice((1, 2, 4, 5, 8, 13, 15, 19, 21, rng.choice(OPS)))
        parts += struct.pack(">i?i", op, False, -1) + body(op, rng)
    return parts + struct.pack(">i?i", -1, True, -1)


Field = Callable[[random.Random], bytes]
BODIES: dict[int, tuple[Field, ...]] = {
    1: (path, data, acl, integer),
    2: (path, integer),
    3: (path, flag),
    4: (path, flag),
    5: (path, data, integer),
    6: (path,),
    7: (path, acl, integer),
    8: (path, flag),
    9: (path,),
    12: (path, flag),
    13: (path, integer),
    14: (multi,),
    15: (path, data, acl, integer),
    16: (path, integer, data),
    17: (path, integer),
    18: (path, integer),
    19: (path, data, acl, integer),
    20: (path,),
    21: (path, data, acl, integer, long),
    22: (multi,),
    100: (integer, scheme, data),
    101: (long, paths, paths, paths),
    102: (data,),
    103: (path,),
    104: (path,),
    105: (long, paths, paths, paths, paths, paths),
    106: (path, integer),
    107: (),
}


def body(op: int, rng: random.Random) -> bytes:
    fields = BODIES.get(op, (nothing,))
    return b"".join((nothing if rng.random() < 0.05 else field)(rng) for field in fields)


def mutated(frame: bytes, rng: random.Random) -> bytes:
    """Return ``frame``, possibly with a byte changed or a slice removed or duplicated, and rarely with a
    wrong length.
    """
    payload = bytearray(frame[4:])
    if payload and rng.random() < 0.4:
        at = rng.randrange(len(payload))
        kind = rng.randrange(4)
        if kind == 0:
            payload[at] = rng.randrange(256)
        elif kind == 1:
            del payload[at : at + rng.randrange(1, 9)]
        elif kind == 2:
            payload[at:at] = payload[max(0, at - 8) : at]
        else:
            payload[at : at + 4] = integer(rng)
    size = len(payload) if rng.random() < 0.97 else rng.choice(EDGES)
    return struct.pack(">i", size) + bytes(payload)


def conversation(rng: random.Random) -> bytes:
    """Generate a mostly valid handshake, followed by requests with mostly known opcodes."""
    timeout_ms = rng.choice((0, 5000, *EDGES))
    session = rng.choice((*[0] * 20, 1, -1, rng.getrandbits(62)))
    start = connect_frame(timeout_ms, session, seen=rng.choice((*[0] * 20, -1, 2**62)))
    frames = [start if rng.random() < 0.9 else mutated(start, rng)]
    for xid in range(rng.randrange(12)):
        op = rng.choice(tuple(BODIES)) if rng.random() < 0.9 else rng.choice(OPS)
        frames.append(mutated(request(rng.choice((xid, xid, *EDGES)), op, body(op, rng)), rng))
    if rng.random() < 0.3:
        frames.append(CLOSE)
    return b"".join(frames)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
async def test_standalone_survives_mutated_traffic(seed: int) -> None:
    async with running(connections_per_ip_max=0) as server:
        await talk(server, seed, 150)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_ensemble_survives_mutated_traffic(seed: int) -> None:
    """The leader must cope with every request that a follower accepts and forwards."""
    async with quorum(connections_per_ip_max=0) as ensemble:
        roles = {sid: ensemble.times(sid, StateChanged) for sid in ensemble.peers}
        await talk(ensemble.peers[ensemble.followers[0]], seed, 60)
        await talk(ensemble.peers[ensemble.leader], seed + 100, 30)
        assert {sid: ensemble.times(sid, StateChanged) for sid in ensemble.peers} == roles, "nobody gave up its role"


async def talk(server: Server, seed: int, conversations: int) -> None:
    rng = random.Random(seed)
    healthy = await server.client()
    for number in range(conversations):
        client = await server.stranger()
        stream = conversation(rng)
        cut = rng.randrange(len(stream))
        await client.send(stream[:cut])
        if rng.random() < 0.5:
            await trio.testing.wait_all_tasks_blocked()
        await client.send(stream[cut:])
        if rng.random() < 0.9:
            await client.send(PING)
            with trio.move_on_after(0.02):
                # A frame that is announced longer than it is swallows the ping.
                while (reply := await client.frame()) and not reply.startswith(b"\xff\xff\xff\xfe"):
                    pass
        await client.stream.aclose()
        if number % 30 == 29:
            await healthy.assert_alive()
    await trio.testing.wait_all_tasks_blocked(0.01)
    assert await server.figure("outstanding_requests") == 0
    assert await server.figure("num_alive_connections") == 2
    assert await server.figure("watch_count") == 0
    assert await server.figure("packets_received") > conversations, "most get past the handshake"


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_random_frames_after_handshake(seed: int) -> None:
    """The frames have a plausible opcode followed by a random payload."""
    rng = random.Random(seed)
    async with running(connections_per_ip_max=0) as server:
        for _ in range(150):
            client = await server.client()
            frames = [request(xid, rng.choice(OPS), rng.randbytes(rng.choice((0, 3, 8, 40)))) for xid in range(8)]
            await client.send(b"".join(frames))
            await trio.testing.wait_all_tasks_blocked()
            await client.stream.aclose()
        await (await server.client()).assert_alive()
        assert await server.figure("outstanding_requests") == 0
