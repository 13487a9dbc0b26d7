"""Consecutive commits merge their watch events, and every client still receives the same bytes in the same order."""

from random import Random

import pytest

from bench.harness import wire
from bench.scenarios.instructions.peers import Ensemble
from bench.scenarios.instructions.probes import encode_turn
from bench.scenarios.production.crowd import EPHEMERAL, add_watch, encode_acl
from bench.scenarios.production.workloads import MULTI_READ, children, create, delete, get, multi, set_data
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.tree.acl import digest_id
from trioquorum.tree.watches import MERGED_BYTES_MAX, MERGED_WATCHERS_MIN
from trioquorum.wire.records import Op, Xid

PATHS = [f"/a/{number}" for number in range(6)]
LOGIN = Op.AUTH, bytes(4) + wire.text("digest") + wire.text("bob:secret")
PRIVATE = encode_acl("digest", digest_id(b"bob:secret"))


def open_watching_clients(peers, clients):
    """Return an ensemble whose clients all watch ``/a`` recursively."""
    ensemble = Ensemble(peers, clients)
    ensemble.process((number, wire.connect_frame(wire.Session(), 30_000)) for number in range(clients))
    ensemble.process(encode_turn(0, [create("/a")]))
    for number in range(clients):
        ensemble.process(encode_turn(number, [add_watch("/a", recursive=True)]))
    ensemble.discard_replies()
    return ensemble


def draw_request(rng):
    path = rng.choice(PATHS)
    if rng.random() < 0.005:
        return Op.CLOSE_SESSION, b""
    writes = [create(path), create(path, flags=EPHEMERAL), delete(path), *[set_data(path)] * 4]
    reads = [get(path), get(path, watch=True), children("/a", watch=True), multi([get(path)], MULTI_READ)]
    others = [LOGIN, (Op.SET_ACL, wire.text(path) + PRIVATE + b"\xff" * 4), multi([set_data(path)] * 3)]
    return rng.choice(writes * 3 + reads + others)


def play(seed, peers, slice_events):
    """Run random requests and slices. Return the frames that each client has received."""
    rng, ensemble = Random(seed), open_watching_clients(peers, peers * (MERGED_WATCHERS_MIN + 4))
    sliced = [peer.service.sliced_apply for peer in ensemble.peers]
    for peer in ensemble.peers:
        peer.service.tree.slice_events, peer.service.sliced_apply.on_busy = slice_events, list
    for _ in range(12):
        clients = [rng.randrange(peers * 6) for _ in range(3)]
        requests = [(client, [draw_request(rng) for _ in range(rng.randrange(1, 8))]) for client in clients]
        ensemble.process([entry for client, each in requests for entry in encode_turn(client, each)])
        for slices in sliced:
            slices.run_slice()
    while any(slices.busy for slices in sliced):
        for peer in ensemble.peers:
            peer.service.sliced_apply.finish()
            peer.service.flush()
        ensemble.process([])
    assert all(peer.service.tree.watches.merged is None for peer in ensemble.peers)
    return [FrameSplitter(1 << 20).feed(b"".join(connection.outbox)) for connection in ensemble.connections]


@pytest.mark.sampled(5)
@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize("seed", range(5))
def test_merging_changes_no_byte_that_a_client_receives(seed, peers, monkeypatch):
    merged = play(seed, peers, 1_000_000)
    monkeypatch.setattr("trioquorum.tree.watches.MERGED_WATCHERS_MIN", 1_000_000)
    assert merged == play(seed, peers, 1_000_000)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("slice_events", [1, 50, 200])
@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize("seed", range(5))
def test_events_are_in_order_and_precede_every_reply_that_shows_them(seed, peers, slice_events):
    for frames in play(seed, peers, slice_events):
        last_event = last_reply = 0
        for frame in frames:
            xid, zxid = int.from_bytes(frame[:4], signed=True), int.from_bytes(frame[4:12], signed=True)
            if xid == Xid.NOTIFICATION:
                assert zxid >= last_event
                assert zxid > last_reply
                last_event = zxid
            else:
                last_reply = max(last_reply, zxid)


@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize("writes", [10, 100])
def test_watchers_get_pipelined_writes_in_one_piece_even_if_the_writer_watches_too(peers, writes):
    ensemble = open_watching_clients(peers, peers * MERGED_WATCHERS_MIN)
    ensemble.process(encode_turn(0, [set_data("/a")] * writes))
    writer, *others = ensemble.connections
    assert len(writer.outbox) == 2 * writes
    assert {len(other.outbox) for other in others} == {1}
    assert len(FrameSplitter(1 << 20).feed(others[-1].outbox[0])) == writes


def test_merged_events_are_bounded_and_count_towards_the_slice():
    ensemble, name = open_watching_clients(1, MERGED_WATCHERS_MIN), "x" * (MERGED_BYTES_MAX // 4)
    ensemble.process(encode_turn(0, [create(f"/a/{name}{number}") for number in range(12)]))
    assert len(ensemble.connections[-1].outbox) == 3
    assert ensemble.peers[0].service.tree.watches.events > 12 * MERGED_WATCHERS_MIN
