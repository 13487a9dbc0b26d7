"""Scripted responses to four-letter commands, and a handler that serves them."""

from collections.abc import Mapping

import trio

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


def leading(zxid: int, synced: int) -> Answers:
    said = serving("leader", zxid)
    return {**said, "mntr": f"{said['mntr']}zk_synced_followers\t{synced}\n"}


def conf(sid: int, config: str) -> dict[str, str]:
    return {"conf": f"clientPort=1\nserverId={sid}\nmembership: \n{config}"}
