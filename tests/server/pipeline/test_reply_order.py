"""Replies and watch events keep their order for every mix of throttled, sliced, refused and waiting requests."""

import itertools
import struct
from random import Random

import pytest
import trio

from tests.kit.frame_client import session, sync
from tests.kit.raw_clients import PING, connect_frame, create, exists, request, set_data, text
from tests.robustness.fuzz.desk import Desk
from trioquorum.config import Settings
from trioquorum.invariants import InvariantViolation
from trioquorum.limits import Limits, Throttles
from trioquorum.testing import open_ensemble
from trioquorum.wire.client import MULTI_END
from trioquorum.wire.records import ChildrenResponse, MultiHeader, Op, SetWatches, Xid
from trioquorum_transports.memory import MemoryNetwork

CHILDREN = 12
LIMITS = Limits(slice_read_nodes=2, slice_write_nodes=2)


def multi(xid, op, part_op, bodies):
    return request(xid, op, b"".join(MultiHeader(part_op, False, -1).encode() + it for it in bodies) + MULTI_END)


def frame(kind, xid, directory):
    """Return a request of this kind, and the number of children that it creates."""
    creates = [create(xid, f"{directory}/{xid}-{number}") for number in range(CHILDREN)]
    return {
        "create": (creates[0], 1),
        "multi": (multi(xid, Op.MULTI, Op.CREATE, [it[12:] for it in creates]), CHILDREN),
        "failing": (set_data(xid, "/absent", b""), 0),
        "list": (request(xid, Op.GET_CHILDREN, text(directory) + b"\1"), 0),
        "multi_read": (multi(xid, Op.MULTI_READ, Op.GET_DATA, [text(directory) + b"\0"] * 5), 0),
        "count": (request(xid, Op.GET_ALL_CHILDREN_NUMBER, text(directory)), 0),
        "watches": (request(xid, Op.SET_WATCHES, SetWatches(0, [], ["/w1", "/w2", "/w3"], []).encode()), 0),
        "malformed": (request(xid, Op.GET_ALL_CHILDREN_NUMBER, b"\0"), 0),
        "exists": (exists(xid), 0),
        "sync": (sync(xid, "/"), 0),
        "ping": (PING, 0),
    }[kind]


KINDS = ["create", "multi", "failing", "list", "multi_read", "count", "watches", "malformed", "exists", "sync", "ping"]


async def pipeline(ensemble, peer, directory, batches):
    """Send each batch at once. Check the order of the replies, what each listing shows, and the watch events."""
    async with session(ensemble, peer) as client:
        await client.send(create(1, directory))
        await client.reply()
        xids, children, watching = itertools.count(2), 0, False
        for batch in [["multi"], *batches]:
            sent = [(kind, xid, *frame(kind, xid, directory)) for kind, xid in zip(batch, xids, strict=False)]
            await client.send(*(data for _, _, data, _ in sent))
            for kind, xid, _, created in sent:
                if created and watching:
                    assert (await client.reply()).xid == Xid.NOTIFICATION, batch
                    watching = False
                reply = await client.reply()
                assert reply.xid == (Xid.PING if kind == "ping" else xid), batch
                children += created
                if kind == "list":
                    assert len(ChildrenResponse.decode(reply.body).children) == children, batch
                    watching = True
                elif kind == "count":
                    assert struct.unpack(">i", reply.body) == (children,), batch


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("request_max", [0, 1, 3])
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("thorough", [False, pytest.param(True, marks=pytest.mark.nightly)])
async def test_pipelined_requests_are_answered_in_order(role, request_max, thorough, autojump_clock):
    rng = Random(f"{role}{request_max}")
    triples = list(itertools.product(KINDS, repeat=3))
    batches = [("create", "list", "exists"), *(triples if thorough else rng.sample(triples, 30))]
    batches += [rng.choices(KINDS, k=10) for _ in range(60 if thorough else 3)]
    throttles, settings = Throttles(request_max=request_max), Settings(acls_checked_early=request_max == 3)
    async with open_ensemble(MemoryNetwork(), limits=LIMITS, throttles=throttles, settings=settings) as ensemble:
        leader = await ensemble.wait_serving()
        peer = leader if role == "leader" else leader % 3 + 1
        for at in range(0, len(batches), 36):
            async with trio.open_nursery() as nursery:
                for number in range(3):
                    nursery.start_soon(pipeline, ensemble, peer, f"/d{at}-{number}", batches[at + number : at + 36 : 3])


def test_a_reply_ahead_of_an_older_request_violates_an_invariant():
    desk = Desk()
    connection = desk.connection()
    connection.feed(connect_frame(10_000, 0, bytes(16)))
    desk.settle(connection)
    connection.feed(create(1, "/a"))
    with pytest.raises(InvariantViolation, match="replies are sent in request order"):
        desk.service.dequeue(connection, 2)
