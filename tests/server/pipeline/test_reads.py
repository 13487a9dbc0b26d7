"""Which requests a peer rejects from its local tree, and which it forwards to the leader."""

from types import SimpleNamespace

import pytest

from tests.kit.frame_client import Raw, session
from tests.kit.raw_clients import exists, request
from tests.tree.kit import at, create, set_acl, set_data
from trioquorum.errors import Code
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.reads import refusal
from trioquorum.testing import open_ensemble
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.write_options import DEFAULT_RULES
from trioquorum.wire.client import REQUEST_HEADER
from trioquorum.wire.records import Acl, Op, Perm
from trioquorum_transports.memory import MemoryNetwork

NOT_VALID = [Acl(Perm.ALL, "nonsense", "x")]


@pytest.mark.parametrize(
    ("op", "body", "code"),
    [
        (Op.CREATE, create("/shut/new"), Code.NOAUTH),
        (Op.CREATE2, create("/shut/new"), Code.NOAUTH),
        (Op.DELETE, at("/shut/child"), Code.NOAUTH),
        (Op.SET_DATA, set_data("/shut"), Code.NOAUTH),
        (Op.SET_ACL, set_acl("/shut", None), Code.INVALIDACL),
        (Op.CREATE, create("/new", acl=NOT_VALID), Code.INVALIDACL),
        (Op.CREATE, create("/new"), Code.OK),
        (Op.CREATE, create("new", acl=NOT_VALID), Code.OK),
        (Op.DELETE, at("/"), Code.OK),
        (Op.DELETE, at("/none/child"), Code.OK),
        (Op.SET_DATA, b"\0", Code.OK),
    ],
)
def test_local_rejection_covers_only_writes_forbidden_by_local_tree(op, body, code):
    tree = DataTree()
    tree.create("/shut", b"", [Acl(Perm.READ, "world", "anyone")], 0, -1, 1, 1)
    payload = REQUEST_HEADER.pack(1, op) + (body if isinstance(body, bytes) else body.encode())
    assert refusal(tree, ClientState(SimpleNamespace(), "", [], 0.0), op, payload, DEFAULT_RULES) is code


async def test_malformed_read_gets_one_error_reply_and_the_session_continues(autojump_clock):
    reads = [Op.EXISTS, Op.GET_DATA, Op.GET_ACL, Op.GET_CHILDREN, Op.GET_CHILDREN2]
    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble:
        await ensemble.wait_serving()
        async with session(ensemble, 1) as client:
            for op in reads:
                await client.send(request(1, op, b"\0\0"), exists(2))
                replies = [await client.reply(), await client.reply()]
                assert [(it.xid, it.err) for it in replies] == [(1, Code.MARSHALLINGERROR), (2, Code.OK)]


@pytest.mark.parametrize("xid", [0, 2])
async def test_read_that_waited_for_a_write_leaves_no_outstanding_request(autojump_clock, xid):
    """Only positive xids count as outstanding, as in ZooKeeper."""
    async with open_ensemble(MemoryNetwork(), peers=1, flush_latency_s=0.1) as ensemble:
        await ensemble.wait_serving()
        async with session(ensemble, 1) as client:
            await client.send(request(1, Op.CREATE, create("/a").encode()), exists(xid, "/a"))
            assert [(await client.reply()).xid, (await client.reply()).xid] == [1, xid]
            monitor = await Raw.dial(ensemble, 1)
            await monitor.send(b"srvr")
            assert b"Outstanding: 0\n" in await monitor.receive()
