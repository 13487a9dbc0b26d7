"""Conversations and records recorded from ZooKeeper 3.8.0 decode, and re-encode to the same bytes."""

from collections import Counter

import pytest

from tests.wire import dissect
from tests.wire.dissect import dissect as dissect_record, framed, framing_of
from tests.wire.kit import (
    QUORUM,
    Vector,
    bytewise,
    cuts,
    load_conversation,
    load_vectors,
    one_way,
    our_name,
    quorum_links,
)
from trioquorum.errors import Code, PeerProtocolError
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.wire.client import REQUEST_HEADER, decode_connect, frame, session_password
from trioquorum.wire.quorum import (
    JuteSplitter,
    PacketType,
    QuorumPacket,
    decode_jute,
    decode_packets,
    encode_jute,
    encode_packets,
)
from trioquorum.wire.records import ConnectResponse, Op, ReplyHeader, Xid

# ----------------------------------------------------------------------------------------------------------------------
# Whole recorded conversations with Java ZooKeeper 3.8.0: everything decodes and gives the same bytes again.

CLIENT = ("acl-auth", "create", "multi", "read-ops", "session-new", "watch-oneshot", "watch-setwatches")
PACKET_BYTES_MAX = 1 << 20


@pytest.mark.parametrize("name", CLIENT)
def test_client_traffic_round_trip(name: str) -> None:
    replayed = 0
    for connection, pieces in load_conversation(f"client-{name}").items():
        requests = [each[4:] for each in one_way(pieces, outgoing=True)]
        replies = [each[4:] for each in one_way(pieces, outgoing=False)]
        assert dissect.connect_request(requests[0])[1] == requests[0]
        operations: dict[int, int] = {}
        refused = set()
        for payload in requests[1:]:
            xid, op = REQUEST_HEADER.unpack_from(payload)
            operations[xid] = op
            try:
                assert dissect.client_request(payload)[1] == payload, f"{connection}, {payload.hex()}"
            except PeerProtocolError:
                refused.add(xid)
        if replies:
            assert dissect.connect_response(replies[0])[1] == replies[0]
        errors = {}
        for payload in replies[1:]:
            header = ReplyHeader.decode(payload)
            op = operations[header.xid] if header.xid != Xid.NOTIFICATION else 0
            assert dissect.client_reply(payload, op)[1] == payload, f"{connection}, {payload.hex()}"
            errors[header.xid] = header.err
        assert [errors[xid] for xid in refused] == [Code.MARSHALLINGERROR] * len(refused)
        replayed += len(pieces)
    assert replayed > 20


@pytest.mark.parametrize("name", CLIENT)
def test_client_stream_parsing_is_independent_of_chunking(name: str) -> None:
    for pieces in load_conversation(f"client-{name}").values():
        for outgoing in (True, False):
            frames = one_way(pieces, outgoing=outgoing)
            stream = b"".join(frames)
            for chunks in ([stream], bytewise(stream), cuts(stream, seed=len(stream))):
                splitter = FrameSplitter(0xFFFFF)
                assert [payload for chunk in chunks for payload in splitter.feed(chunk)] == [
                    each[4:] for each in frames
                ]
                assert splitter.pending == b""


def test_session_passwords_match_java() -> None:
    seen = set()
    for name in CLIENT:
        for pieces in load_conversation(f"client-{name}").values():
            answers = one_way(pieces, outgoing=False)
            if answers:
                response = ConnectResponse.decode(answers[0][4:])
                if response.session:
                    assert response.password == session_password(response.session)
                    seen.add(response.session)
    assert len(seen) > 20


def test_read_only_flag_is_present_only_if_requested() -> None:
    with_flag = Counter[bool]()
    for pieces in load_conversation("client-session-new").values():
        answers = one_way(pieces, outgoing=False)
        if answers:
            _, asked = decode_connect(pieces[0].data[4:])
            with_flag[asked is not None] += 1
            assert len(answers[0]) == (41 if asked is not None else 40)
    assert with_flag[True]
    assert with_flag[False]


@pytest.mark.parametrize("name", QUORUM)
def test_quorum_traffic_round_trip(name: str) -> None:
    kinds = Counter[int]()
    for pieces in quorum_links(name):
        for piece in pieces:
            if piece.note != "snapshot":
                fields, again = dissect.packet(piece.data)
                assert again == piece.data, piece.data.hex()
                kinds[int(str(fields[0][1]))] += 1
    assert kinds[PacketType.ACK] > 3
    assert kinds[PacketType.NEWLEADER] == kinds[PacketType.LEADERINFO] > 0


@pytest.mark.parametrize("name", QUORUM)
def test_quorum_stream_parsing_is_independent_of_chunking(name: str) -> None:
    for pieces in quorum_links(name):
        for outgoing in (True, False):
            notes = [piece.note for piece in pieces if piece.outgoing is outgoing]
            expected = one_way(pieces, outgoing=outgoing)
            stream = b"".join(expected)
            for chunks in ([stream], bytewise(stream), cuts(stream, seed=len(stream))):
                snapshot_bytes = sum(len(data) for data, note in zip(expected, notes, strict=True) if note)
                packets = split(chunks, snapshot_bytes)
                assert [encode_jute(packet) for packet in packets] == [
                    data for data, note in zip(expected, notes, strict=True) if not note
                ]


def split(chunks: list[bytes], snapshot_bytes: int) -> list[QuorumPacket]:
    """Return the packets of a stream, skipping the snapshot after a SNAP as its reader would."""
    splitter = JuteSplitter(PACKET_BYTES_MAX)
    packets: list[QuorumPacket] = []
    to_skip = 0
    for chunk in chunks:
        data = chunk
        while True:
            data, to_skip = data[to_skip:], max(0, to_skip - len(data))
            if to_skip:
                break
            found = splitter.feed(data)
            packets += found
            if not found or found[-1].type != PacketType.SNAP:
                break
            data, to_skip = splitter.rest(), snapshot_bytes
    assert splitter.rest() == b""
    return packets


def test_observer_join_recording_contains_snapshot() -> None:
    notes = [piece.note for pieces in quorum_links("observer-join") for piece in pieces]
    assert notes.count("snapshot") == 1


@pytest.mark.parametrize("name", QUORUM)
def test_recorded_packets_round_trip_through_native_frames(name: str) -> None:
    for pieces in quorum_links(name):
        packets = [decode_jute(piece.data)[0] for piece in pieces if not piece.note]
        assert decode_packets(encode_packets(packets)) == packets


@pytest.mark.parametrize("name", QUORUM)
def test_election_traffic_round_trip(name: str) -> None:
    hellos = notifications = 0
    for link, pieces in load_conversation(f"quorum-{name}").items():
        for piece in pieces if link.startswith("e") else ():
            if piece.note:
                assert piece.note == "hello"
                assert dissect.hello(piece.data)[1] == piece.data
                hellos += 1
            else:
                assert frame(dissect.notification(piece.data[4:])[1]) == piece.data
                notifications += 1
    assert hellos >= 3
    assert notifications >= 6


# ----------------------------------------------------------------------------------------------------------------------
# Every kind of record that Java ZooKeeper 3.8.0 was recorded with: names, values, and the same bytes again.

VECTORS = load_vectors()

# Kinds of the recordings that are not in vectors/records.jsonl, because wire/ has no codec of its own for them.
NOT_COVERED = {
    "quorum/SnapshotStream": "the body of a snapshot: storage/ reads it",
    "disk/snapshot-file (no digest block)": "storage/ reads it",
    "disk/snapshot-file (with digest block)": "storage/ reads it",
    "disk/txnlog-FileHeader": "storage/ reads it",
}
# Kinds whose recorded bytes carry more than the protocol asks for, and why.
TRAILING = {
    "client/req:notification": "one of the two is a ConnectRequest sent again, read as opcode 0 with a body",
    "client/req:deleteContainer": "the recorded client sent a delete's version, too; the request is a path alone",
    "client/req:createSession": "the recorder names no fields for the timeout",
}


def ids(vector: Vector) -> str:
    return vector.kind


def payload_of(vector: Vector) -> bytes:
    before, behind = framing_of(vector.kind)
    return vector.data[before : len(vector.data) - behind]


@pytest.mark.completeness
def test_every_vector_kind_is_covered_or_exempted() -> None:
    kinds = {vector.kind for vector in VECTORS}
    assert len(kinds) + len(NOT_COVERED) == 198
    assert not kinds & NOT_COVERED.keys()


@pytest.mark.parametrize("vector", [v for v in VECTORS if v.kind not in TRAILING], ids=ids)
def test_vector_fields_and_bytes_match(vector: Vector) -> None:
    fields, again = dissect_record(vector.kind, payload_of(vector))
    outside = ("frameLength", "length", "crc", "txnlen", "EOR")
    assert fields == [(our_name(name), value) for name, value in vector.fields if name not in outside]
    assert again == payload_of(vector)
    if not vector.kind.startswith("disk/"):
        assert framed(vector.kind, again) == vector.data


@pytest.mark.parametrize("vector", [v for v in VECTORS if v.kind in TRAILING], ids=ids)
def test_trailing_bytes_are_ignored(vector: Vector) -> None:
    fields, again = dissect_record(vector.kind, payload_of(vector))
    named = [(our_name(name), value) for name, value in vector.fields if name != "frameLength"]
    common = min(len(fields), len(named))
    assert common >= 2
    assert fields[:common] == named[:common]
    assert payload_of(vector).startswith(again)


def tolerated(kind: str, payload: bytes, again: bytes) -> bool:
    """Return whether a truncated payload may decode: as a shorter valid record, or for compatibility with old peers."""
    if again == payload or (kind in TRAILING and payload.startswith(again)):
        return True
    if kind.startswith("election/Notification"):
        return len(payload) == 28 or 36 <= len(payload) <= 40
    # Without parentCVersion this is what ZooKeeper logged before 3.4; a body left out, what it logged before 3.6.
    old_create = kind.startswith("disk/txn:create") and again == payload + b"\xff\xff\xff\xff"
    old_close = kind.startswith("disk/txn:closeSession") and len(payload) == 32
    return old_create or old_close


@pytest.mark.parametrize("vector", VECTORS, ids=ids)
def test_truncated_vectors_are_rejected(vector: Vector) -> None:
    payload = payload_of(vector)
    refused = 0
    for size in range(len(payload)):
        try:
            _, again = dissect_record(vector.kind, payload[:size])
        except PeerProtocolError:
            refused += 1
        else:
            assert tolerated(vector.kind, payload[:size], again), f"{size} of {len(payload)} bytes"
    assert refused >= 8


@pytest.mark.parametrize("vector", [v for v in VECTORS if framing_of(v.kind) == (4, 0)], ids=ids)
def test_frame_is_emitted_only_after_last_byte(vector: Vector) -> None:
    splitter = FrameSplitter(len(vector.data))
    for at in range(len(vector.data) - 1):
        assert splitter.feed(vector.data[at : at + 1]) == []
    assert splitter.pending == vector.data[:-1]
    assert splitter.feed(vector.data[-1:]) == [payload_of(vector)]
    assert splitter.pending == b""


@pytest.mark.completeness
def test_vectors_cover_every_opcode() -> None:
    asked = {payload[7] for payload in map(payload_of, VECTORS) if len(payload) >= 8}
    assert asked >= {op for op in Op if 0 < op < 128}
    assert frame(b"ab") == b"\0\0\0\2ab"
