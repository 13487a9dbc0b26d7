"""Transactions as bytes: their layouts and digests, and what it costs to encode long ones."""

import struct
import tracemalloc
from collections.abc import Callable
from zlib import crc32

import pytest

from trioquorum.errors import PeerProtocolError
from trioquorum.server.storage.log_format import HEADER, encode_records, parse_records
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest_ahead import predict_digest
from trioquorum.wire.long_txn import BYTES_PER_SLICE, PARTS_PER_SLICE, encode_in_slices, is_long
from trioquorum.wire.quorum import decode_request, encode_request
from trioquorum.wire.records import OPEN_ACL_LIST, Acl, Op
from trioquorum.wire.txn import (
    RECORD_TYPES,
    CheckVersionTxn,
    CloseSessionTxn,
    CreateContainerTxn,
    CreateTtlTxn,
    CreateTxn,
    CreateTxnV0,
    DeleteTxn,
    ErrorTxn,
    MultiTxn,
    SetDataTxn,
    SubTxn,
    Txn,
    TxnDigest,
    TxnHeader,
    decode_part,
    decode_record,
    decode_txn,
    encode_record,
    payload_zxid,
)

# ----------------------------------------------------------------------------------------------------------------------
# Transactions: layouts of older ZooKeepers, digests, and where a payload ends.

# Written by Java ZooKeeper 3.8.0 with zookeeper.closeSessionTxn.enabled=false and digests off.
CLOSE_WITHOUT_BODY = bytes.fromhex("0100004d67a40002000000020000000000000022000001a1fd294801fffffff5")
DIGEST = TxnDigest(2, 31262406988)
CREATE = CreateTxn("/a", b"x", None, False, 7)


def header(kind: int) -> TxnHeader:
    return TxnHeader(0x0100_0000_0000_0001, 3, (4 << 32) + 5, 1_700_000_000_000, kind)


def test_recorded_close_session_without_body() -> None:
    decoded = decode_txn(CLOSE_WITHOUT_BODY)
    assert (decoded.header.type, decoded.header.zxid, decoded.record) == (Op.CLOSE_SESSION, 34, CloseSessionTxn(None))
    assert decoded.digest is None


@pytest.mark.parametrize("digest", [TxnDigest(2, 0), DIGEST, TxnDigest(2, -1), TxnDigest(2, 2**62)])
def test_close_session_without_body_may_have_digest(digest: TxnDigest) -> None:
    decoded = decode_txn(header(Op.CLOSE_SESSION).encode() + struct.pack(">iq", digest.version, digest.tree_digest))
    assert (decoded.record, decoded.digest) == (CloseSessionTxn(None), digest)


@pytest.mark.parametrize("paths", [[], ["/abc"], ["/a", "/b"], ["/a" * 5]])
@pytest.mark.parametrize("digest", [None, DIGEST])
def test_close_session_with_paths_round_trip(paths: list[str], digest: TxnDigest | None) -> None:
    written = Txn(header(Op.CLOSE_SESSION), CloseSessionTxn(paths), digest)
    assert decode_txn(written.encode()) == written


def test_legacy_create_has_no_parent_cversion() -> None:
    old = CreateTxnV0("/a", b"x", None, True)
    decoded = decode_txn(header(Op.CREATE).encode() + old.encode())
    assert decoded.record == CreateTxn("/a", b"x", None, True, -1)
    assert decoded.digest is None


@pytest.mark.parametrize("kind", sorted(RECORD_TYPES))
def test_round_trip_with_and_without_digest(kind: int) -> None:
    samples = {CreateTxn: CREATE, ErrorTxn: ErrorTxn(-101)}
    cls = RECORD_TYPES[kind]
    record = samples.get(cls) or cls.decode(bytes(40))
    for digest in (None, DIGEST):
        written = Txn(header(kind), record, digest)
        assert decode_txn(written.encode()) == written
        assert payload_zxid(written.encode()) == (4 << 32) + 5


def test_truncated_digest_is_rejected() -> None:
    payload = Txn(header(Op.CREATE), CREATE, DIGEST).encode()
    for size in range(len(payload) - 11, len(payload)):
        with pytest.raises(PeerProtocolError):
            decode_txn(payload[:size])


def test_unknown_types_are_refused() -> None:
    with pytest.raises(PeerProtocolError, match="unknown transaction type 99"):
        decode_record(99, bytes(40))


@pytest.mark.parametrize("size", [0, 12, 19])
def test_payload_zxid_rejects_short_payload(size: int) -> None:
    with pytest.raises(PeerProtocolError):
        payload_zxid(bytes(size))


# ----------------------------------------------------------------------------------------------------------------------
# Long transactions have the same bytes whether they are encoded bit by bit or in one go.

MUCH = bytes(range(251)) * (2 * BYTES_PER_SLICE // 250)
MANY = 2 * PARTS_PER_SLICE + 7
ACL = [Acl(31, "digest", "näme:x")]
RECORDS = {
    "create": (Op.CREATE2, CreateTxn("/größe", MUCH, OPEN_ACL_LIST, False, 7)),
    "create with an ACL": (Op.CREATE, CreateTxn("/a", MUCH, ACL, True, -1)),
    "container": (Op.CREATE_CONTAINER, CreateContainerTxn("/a", MUCH, ACL, 1)),
    "TTL": (Op.CREATE_TTL, CreateTtlTxn("/a", MUCH, ACL, 1, 99)),
    "setData": (Op.SET_DATA, SetDataTxn("/ü", MUCH, 3)),
    "closeSession": (Op.CLOSE_SESSION, CloseSessionTxn([f"/lock/{number}" for number in range(MANY)])),
    "many parts": (Op.MULTI, MultiTxn([SubTxn(Op.DELETE, DeleteTxn(f"/{number}").encode()) for number in range(MANY)])),
    "a long part": (Op.MULTI, MultiTxn([SubTxn(Op.SET_DATA, SetDataTxn("/a", MUCH, 1).encode())])),
}


@pytest.mark.parametrize(("kind", "record"), RECORDS.values(), ids=RECORDS)
def test_sliced_encoding_matches_plain_encoding(kind, record):
    assert is_long(record)
    txn = Txn(TxnHeader(1 << 60, 5, 1 << 32 | 9, 1000, kind), record)
    slices = encode_in_slices(txn)
    turns = 0
    try:
        while True:
            next(slices)
            turns += 1
    except StopIteration as end:
        encoded = end.value
    assert turns >= 2
    assert encoded == txn.encode()
    assert decode_txn(encoded) == txn


def test_ordinary_records_are_not_sliced():
    for record in (
        SetDataTxn("/a", bytes(1 << 20), 1),
        CloseSessionTxn([]),
        CloseSessionTxn(None),
        MultiTxn([SubTxn(Op.DELETE, DeleteTxn("/a").encode())] * PARTS_PER_SLICE),
        DeleteTxn("/a"),
    ):
        assert not is_long(record)


# ----------------------------------------------------------------------------------------------------------------------
# Long data is copied once on its way to a payload, a frame, the log, and not at all for a digest.

DATA = bytes(range(256)) * 16_384
LONG_DIGEST = TxnDigest(2, 77)


def txn(zxid: int, record: CreateTxn | SetDataTxn) -> Txn:
    kind = Op.CREATE if isinstance(record, CreateTxn) else Op.SET_DATA
    return Txn(TxnHeader(1, 2, zxid, 3, kind), record, LONG_DIGEST)


def copies(make: Callable[[], object]) -> float:
    """Return the peak memory of ``make``, as a multiple of the data's size."""
    tracemalloc.start()
    try:
        make()
        return tracemalloc.get_traced_memory()[1] / len(DATA)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "record", [CreateTxn("/a", DATA, OPEN_ACL_LIST, True, 5), SetDataTxn("/é", DATA, 6)], ids=["create", "setData"]
)
def test_large_txn_is_copied_once_when_encoded(record: CreateTxn | SetDataTxn) -> None:
    long = txn(9, record)
    assert decode_txn(long.encode()) == long
    assert copies(long.encode) < 1.1


def test_log_record_and_request_encoding_copy_once() -> None:
    payload = txn(9, SetDataTxn("/a", DATA, 6)).encode()
    data = HEADER + encode_records([payload, payload[:100]])
    assert parse_records(data, len(HEADER), whole=True).records == [(9, payload), (9, payload[:100])]
    assert copies(lambda: encode_records([payload])) < 1.1
    assert decode_request(encode_request(1, 2, 3, DATA)) == (1, 2, 3, DATA)
    assert copies(lambda: encode_request(1, 2, 3, DATA)) < 1.1


def test_digest_computation_does_not_copy_data() -> None:
    tree, change = DataTree(), txn(2, SetDataTxn("/a", DATA, 1))
    apply_txn(tree, txn(1, CreateTxn("/a", b"", OPEN_ACL_LIST, False, 1)))
    foreseen = predict_digest(tree, [change])
    assert copies(lambda: predict_digest(tree, [change])) < 0.1
    apply_txn(tree, change)
    assert copies(lambda: tree.digest) < 0.1
    assert tree.digest == foreseen
    stat = tree.nodes["/a"].stat
    assert tree.nodes["/a"].digest == crc32(b"/a" + DATA + stat[:16] + stat[-8:] + stat[-52:-16])


PARTS = [
    (Op.CREATE, CreateTxn("/ä", b"data", OPEN_ACL_LIST, True, 7)),
    (Op.CREATE, CreateTxn("/a", None, [Acl(1, "digest", "u:p")], False, -1)),
    (Op.CREATE_TTL, CreateTtlTxn("/a", b"", OPEN_ACL_LIST, 1, 5)),
    (Op.SET_DATA, SetDataTxn("/a", None, -(2**31))),
    (Op.DELETE, DeleteTxn("/a")),
    (Op.CHECK, CheckVersionTxn("/a", 3)),
    (Op.ERROR, ErrorTxn(-101)),
    (Op.MULTI, MultiTxn([SubTxn(Op.DELETE, b"\0\0\0\2/a"), SubTxn(Op.ERROR, None)])),
    (Op.MULTI, MultiTxn([])),
    (Op.MULTI, MultiTxn(None)),
]


@pytest.mark.parametrize(("kind", "record"), PARTS)
def test_fast_codecs_match_generated_codecs(kind, record):
    def outcome(decode):
        try:
            return decode()
        except PeerProtocolError:
            return "refused"

    encoded = record.encode()
    assert encode_record(record) == encoded
    assert decode_part(SubTxn(kind, encoded)) == record
    for size in range(len(encoded)):
        cut = encoded[:size]
        fast = outcome(lambda cut=cut: decode_part(SubTxn(kind, cut)))
        assert fast == outcome(lambda cut=cut: decode_record(kind, cut)[0])
