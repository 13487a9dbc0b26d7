"""Creates that share a decoded ACL give the same results as the generated codecs and a fresh validation."""

from random import Random

import pytest

from trioquorum.errors import PeerProtocolError, RequestFailed
from trioquorum.tree.acl import AclRules, fixup_acl
from trioquorum.wire.client import decode_node_request
from trioquorum.wire.records import Acl, CreateRequest, Op
from trioquorum.wire.shared_acls import RECENT_ACLS_MAX, SHARED_ACL_BYTES_MAX, acl_key
from trioquorum.wire.txn import CreateTxn, Txn, TxnHeader, decode_txn

GRANTEES = [
    ("world", "anyone"),
    ("ip", "10.0.0.0/8"),
    ("ip", "invalid"),
    ("digest", "bob:x"),
    ("digest", "bob:@"),  # ``@`` is sent as invalid UTF-8.
    ("sasl", "bob"),
    ("auth", ""),
    ("digest", None),
]
RULES = [AclRules(), AclRules(schemes=frozenset({"ip"})), AclRules(schemes=frozenset({"ip", "digest", "sasl"}))]
HEADER = TxnHeader(1, 1, 1, 0, Op.CREATE)


def decode(acl):
    return decode_node_request(Op.CREATE, CreateRequest("/a", b"", acl, 0).encode())[0].acl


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
        body = CreateRequest("/a", b"", rng.choice(acls), 2).encode().replace(b"@", b"\xff")
        (request, end), plain = decode_node_request(Op.CREATE, body), CreateRequest.decode(body).acl
        assert (request.acl, request.flags, end) == (plain, 2, len(body))
        with pytest.raises(PeerProtocolError):
            decode_node_request(Op.CREATE, body[: rng.randrange(len(body))])
        auth, rules = rng.choice([[], [("digest", "al:x")], [("digest", "eve:x")]]), rng.choice(RULES)
        assert validate(request.acl, auth, rules) == validate(plain, auth, rules)
        payload = Txn(HEADER, CreateTxn("/a", b"", request.acl, True, 7)).encode()
        assert payload == HEADER.encode() + CreateTxn("/a", b"", plain, True, 7).encode()
        assert decode_txn(payload).record == CreateTxn("/a", b"", plain, True, 7)
        assert acl_key(request.acl or ()) == acl_key(plain or ())


def test_repeated_acl_is_decoded_and_validated_once():
    acl = [Acl(31, "ip", f"10.0.0.{number}") for number in range(100)]
    shared = fixup_acl(decode(acl), [])
    assert fixup_acl(decode(acl), []) is shared
    assert decode_txn(Txn(HEADER, CreateTxn("/b", b"", shared, False, 1)).encode()).record.acl is shared


def test_long_and_old_acls_are_not_kept():
    long, short = [Acl(31, "digest", "x" * SHARED_ACL_BYTES_MAX)], [Acl(31, "digest", "old:x")]
    assert decode(long) is not decode(long)
    first = decode(short)
    for number in range(RECENT_ACLS_MAX):
        decode([Acl(31, "digest", f"new:{number}")])
    assert decode(short) is not first
