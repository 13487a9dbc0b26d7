"""A request from an abandoned connection never answers a newer one (client-protocol §17.6).

A server matches a transaction to its request by session and xid, and kazoo restarts its xids on each connection.
"""

from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from tests.kit.frame_client import others, session
from tests.kit.raw_clients import request
from tests.tree.kit import OPEN, at, create, create_ttl, multi, set_acl, set_data
from trioquorum.config import Settings
from trioquorum.errors import Code
from trioquorum.server.peer.run import serve
from trioquorum.server.pipeline.leader import LeaderService
from trioquorum.testing import open_ensemble
from trioquorum.testing.network import node_name
from trioquorum.wire.records import WRITES, Op, PathRequest, ReconfigRequest
from trioquorum_transports.memory import MemoryNetwork

XID = 1
REQUESTS = {
    "create": (Op.CREATE, create("/new"), Code.OK),
    "create2": (Op.CREATE2, create("/new"), Code.OK),
    "container": (Op.CREATE_CONTAINER, create("/new", flags=4), Code.OK),
    "ttl": (Op.CREATE_TTL, create_ttl("/new", 5, 60_000), Code.OK),
    "existing znode": (Op.CREATE, create("/a"), Code.NODEEXISTS),
    "unknown flags": (Op.CREATE, create("/new", flags=9), Code.BADARGUMENTS),
    "container without its flag": (Op.CREATE_CONTAINER, create("/new"), Code.BADARGUMENTS),
    "ttl of zero": (Op.CREATE_TTL, create_ttl("/new", 5, 0), Code.BADARGUMENTS),
    "delete": (Op.DELETE, at("/a"), Code.OK),
    "missing znode": (Op.DELETE, at("/missing"), Code.NONODE),
    "delete container": (Op.DELETE_CONTAINER, PathRequest("/a"), Code.UNIMPLEMENTED),
    "set": (Op.SET_DATA, set_data("/a"), Code.OK),
    "large set": (Op.SET_DATA, set_data("/a", bytes(900_000)), Code.OK),
    "wrong version": (Op.SET_DATA, set_data("/a", version=7), Code.BADVERSION),
    "acl": (Op.SET_ACL, set_acl("/a", OPEN), Code.OK),
    "empty acl": (Op.SET_ACL, set_acl("/a", []), Code.INVALIDACL),
    "multi": (Op.MULTI, multi((Op.DELETE, at("/a"))), Code.OK),
    "empty multi": (Op.MULTI, multi(), Code.OK),
    "multi with a ttl of zero": (Op.MULTI, multi((Op.CREATE_TTL, create_ttl("/new", 5, 0))), Code.OK),
    "multi with unknown flags": (Op.MULTI, multi((Op.CREATE, create("/new", flags=9))), Code.MARSHALLINGERROR),
    "reconfig": (Op.RECONFIG, ReconfigRequest(None, None, None, -1), Code.RECONFIGDISABLED),
    "close": (Op.CLOSE_SESSION, b"", Code.OK),
} | {
    f"truncated {Op(op).name}": (op, b"\0", Code.MARSHALLINGERROR)
    for op in sorted(WRITES - {Op.CLOSE_SESSION, Op.RECONFIG, Op.DELETE_CONTAINER})
}
"""The opcode and body of each request, and the code in the reply's header if its connection owns the session."""

LEADER_STATES = {"healthy": {}, "full disks": {"refuses_writes": True}, "small frames": {"request_bytes_max": 0}}


def encode(name):
    op, body, _ = REQUESTS[name]
    return request(XID, op, body if isinstance(body, bytes) else body.encode())


@asynccontextmanager
async def open_stage():
    """Yield an ensemble with the znode ``/a``, and its leader's service."""
    services = []

    async def serve_observed(config, events, env):
        await serve(config, events, replace(env, on_service=services.append))

    async with open_ensemble(MemoryNetwork(), settings=Settings(extended_types_enabled=True), start=False) as ensemble:
        for peer in ensemble.peers.values():
            peer.serve = serve_observed
        await ensemble.start()
        async with ensemble.client(await ensemble.wait_serving()) as client:
            await client.create("/a")
        yield ensemble, next(each for each in reversed(services) if isinstance(each, LeaderService))


def test_requests_cover_every_write():
    assert {op for op, _, _ in REQUESTS.values()} == WRITES


@pytest.mark.slow
@pytest.mark.sampled(10)
@pytest.mark.parametrize("name", REQUESTS)
async def test_owner_gets_the_result_of_its_request(name, autojump_clock):
    async with open_stage() as (ensemble, _), session(ensemble, others(ensemble, ensemble.leader())[0]) as client:
        await client.send(encode(name))
        assert (await client.reply()).err == REQUESTS[name][2]


@pytest.mark.slow
@pytest.mark.sampled(30)
@pytest.mark.parametrize("state", LEADER_STATES)
@pytest.mark.parametrize("name", REQUESTS)
async def test_abandoned_request_does_not_answer_a_newer_write(name, state, autojump_clock):
    async with open_stage() as (ensemble, service):
        leader = ensemble.leader()
        here, there = others(ensemble, leader)
        async with session(ensemble, here) as old, session(ensemble, there, old) as new:
            ensemble.network.delay_one_way(node_name(there), node_name(leader), 0.2)
            await new.send(request(XID, Op.DELETE, at("/a", 7).encode()))
            await trio.sleep(0.01)
            for attribute, value in LEADER_STATES[state].items():
                setattr(service, attribute, value)
            await old.send(encode(name))
            assert await new.receive() is None
