"""Writes that share a decoded ACL give the same results as the generated codecs and a fresh validation."""

from cProfile import Profile
from random import Random

import pytest

from trioquorum.errors import PeerProtocolError, RequestFailed
from trioquorum.tree.acl import AclRules, fixup_acl
from trioquorum.wire.client import NodeRequest, decode_node_request
from trioquorum.wire.records import Acl, CreateRequest, CreateTtlRequest, Op, SetAclRequest
from trioquorum.wire.shared_acls import RECENT_ACLS_MAX, SHARED_ACL_BYTES_MAX, acl_key
from trioquorum.wire.txn import CreateContainerTxn, CreateTtlTxn, CreateTxn, SetAclTxn, Txn, TxnHeader, decode_txn

GRANTEES = [
    ("world", "anyone"),
    ("ip", "10.0.0.0/8"),
    ("ip", "invalid"),
    ("digest", "bob:x"),
    ("digest", "bob:@"),  # ``@`` is sent as invalid UTF-8.
    ("sasl", "bob"),
    ("sasl", "zoë"),
    ("auth", ""),
    ("digest", None),
]
RULES = [AclRules(), AclRules(schemes=frozenset({"ip"})), AclRules(schemes=frozenset({"ip", "digest", "sasl"}))]
TTL_MS = 1 << 35

# For each opcode: the request with a given ACL, its decoded form, and its transaction.
WRITES = {
    Op.CREATE: (
        lambda acl: CreateRequest("/a", b"data", acl, 2),
        lambda acl: NodeRequest(Op.CREATE, "/a", -1, b"data", acl, 2),
        lambda acl: CreateTxn("/a", b"data", acl, True, 7),
    ),
    Op.CREATE_CONTAINER: (
        lambda acl: CreateRequest("/a", b"data", acl, 4),
        lambda acl: NodeRequest(Op.CREATE_CONTAINER, "/a", -1, b"data", acl, 4),
        lambda acl: CreateContainerTxn("/a", b"data", acl, 7),
    ),
    Op.CREATE_TTL: (
        lambda acl: CreateTtlRequest("/a", b"data", acl, 5, TTL_MS),
        lambda acl: NodeRequest(Op.CREATE_TTL, "/a", -1, b"data", acl, 5, TTL_MS),
        lambda acl: CreateTtlTxn("/a", b"data", acl, 7, TTL_MS),
    ),
    Op.SET_ACL: (
        lambda acl: SetAclRequest("/a", acl, 3),
        lambda acl: NodeRequest(Op.SET_ACL, "/a", 3, None, acl),
        lambda acl: SetAclTxn("/a", acl, 4),
    ),
}


def decode(acl, op=Op.CREATE):
    return decode_node_request(op, WRITES[op][0](acl).encode())[0].acl


def encode_txn(op, acl):
    return Txn(TxnHeader(1, 1, 1, 0, op), WRITES[op][2](acl)).encode()


def validate(acl, auth, rules):
    try:
        return fixup_acl(acl, auth, rules)
    except RequestFailed as failure:
        return failure.code


@pytest.mark.parametrize("seed", range(20))
def test_repeated_acls_match_the_generated_codecs_for_every_client_and_set_of_schemes(seed):
    rng = Random(seed)
    entries = [Acl(31, *grantee) for grantee in GRANTEES]
    acls = [None, *(rng.choices(entries, k=rng.randrange(4)) for _ in range(RECENT_ACLS_MAX + 2))]
    for _ in range(200):
        op, (new_request, new_decoded, new_record) = rng.choice(list(WRITES.items()))
        sent = new_request(rng.choice(acls))
        body = sent.encode().replace(b"@", b"\xff")
        (request, end), plain = decode_node_request(op, body), type(sent).decode(body).acl
        assert (request, end) == (new_decoded(plain), len(body))
        with pytest.raises(PeerProtocolError):
            decode_node_request(op, body[: rng.randrange(len(body))])
        auth, rules = rng.choice([[], [("digest", "al:x")], [("digest", "eve:x")]]), rng.choice(RULES)
        assert validate(request.acl, auth, rules) == validate(plain, auth, rules)
        payload = encode_txn(op, request.acl)
        assert payload == TxnHeader(1, 1, 1, 0, op).encode() + new_record(plain).encode()
        assert decode_txn(payload).record == new_record(plain)
        assert acl_key(request.acl or ()) == acl_key(plain or ())


@pytest.mark.parametrize("op", WRITES)
def test_repeated_acl_is_decoded_and_validated_once(op):
    acl = [Acl(31, "ip", f"10.0.0.{number}") for number in range(100)]
    shared = fixup_acl(decode(acl, op), [])
    assert fixup_acl(decode(acl, op), []) is shared
    if op in (Op.CREATE, Op.SET_ACL):
        assert decode_txn(encode_txn(op, shared)).record.acl is shared


@pytest.mark.parametrize("op", WRITES)
@pytest.mark.parametrize(("name", "encodings"), [("bob", 0), ("zoë", 1)])
def test_entries_are_encoded_once_and_only_if_they_are_not_ascii(op, name, encodings):
    shared = decode([Acl(31, "sasl", f"{name}-{op}-{number}") for number in range(200)], op)
    with Profile() as profile:
        assert encode_txn(op, shared) == encode_txn(op, shared)
    calls = sum(each.callcount for each in profile.getstats() if each.code is Acl.encode.__code__)
    assert calls == encodings * len(shared)


def test_long_and_old_acls_are_not_kept():
    long, short = [Acl(31, "digest", "x" * SHARED_ACL_BYTES_MAX)], [Acl(31, "digest", "old:x")]
    assert decode(long) is not decode(long)
    first = decode(short)
    for number in range(RECENT_ACLS_MAX):
        decode([Acl(31, "digest", f"new:{number}")])
    assert decode(short) is not first
