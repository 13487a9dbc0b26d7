"""Scripted responses to four-letter commands, and a handler that serves them."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial

import trio

from trioquorum.transport import Address

SRVR = """\
Zookeeper version: 3.8.0-${mvngit.commit.id}, built on 2024-12-29 17:54 UTC
Latency min/avg/max: 0/4.4167/15
Received: 17
Sent: 18
Connections: 3
Outstanding: 0
Zxid: %s
Mode: %s
Node count: 8
"""

NOT_SERVING = "This ZooKeeper instance is not currently serving requests\n"

NOT_ALLOWED = "%s is not executed because it is not in the whitelist.\n"

Answers = Mapping[str, str]

LOOKING: Answers = {"srvr": NOT_SERVING, "mntr": NOT_SERVING}

OLDER, NEWER = 0x100000009, 0x200000001


def serving(role: str, zxid: int, sessions: int = 2) -> Answers:
    return {
        "srvr": SRVR % (hex(zxid), role),
        "mntr": f"zk_version\t3.8.0\nzk_server_state\t{role}\nzk_global_sessions\t{sessions}\n",
    }


async def answer(said: Answers, stream: trio.SocketStream) -> None:
    """Serve one four-letter command with the responses in ``said``."""
    async with stream:
        word = b""
        while len(word) < 4:
            word += await stream.receive_some(4 - len(word))
        await stream.send_all(said.get(word.decode(), NOT_ALLOWED % word.decode()).encode())


@asynccontextmanager
async def peers(*answers: Answers | None) -> AsyncIterator[list[Address]]:
    """Run fake four-letter servers with the given responses; None gives a port without a listener."""

    async with trio.open_nursery() as nursery:
        addresses: list[Address] = []
        for said in answers:
            (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
            addresses.append(Address("tcp", "127.0.0.1", listener.socket.getsockname()[1]))
            if said is None:
                await listener.aclose()
            else:
                await nursery.start(trio.serve_listeners, partial(answer, said), [listener])
        yield addresses
        nursery.cancel_scope.cancel()


def leading(zxid: int, synced: int) -> Answers:
    said = serving("leader", zxid)
    return {**said, "mntr": f"{said['mntr']}zk_synced_followers\t{synced}\n"}


def conf(sid: int, config: str) -> dict[str, str]:
    return {"conf": f"clientPort=1\nserverId={sid}\nmembership: \n{config}"}
