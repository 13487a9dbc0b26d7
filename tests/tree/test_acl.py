import tracemalloc
from random import Random

import pytest

from trioquorum.errors import Code, CorruptSnapshot, RequestFailed
from trioquorum.tree.acl import (
    ACL_ENTRIES_MAX,
    OPEN_ACL,
    OPEN_ACL_ID,
    VERDICT_BYTES_MAX,
    AclCache,
    allowed,
    check_acl,
    digest_id,
    evaluate_acl,
    fixup_acl,
    redacted,
)
from trioquorum.wire.records import OPEN_ACL_BYTES, Acl, Perm, SetAclRequest

BOB = ("digest", "bob:fyVmFCwVbTJYrznoSu1koqYEYF0=")
HERE = ("ip", "127.0.0.1")
MANY = tuple(Acl(Perm.ALL, "digest", f"other:{i}") for i in range(100))


def test_digest_ids() -> None:
    assert digest_id(b"bob:secret") == BOB[1]
    assert digest_id(b"bob:x:y").startswith("bob:")
    assert digest_id(b"nobody").startswith("nobody:")  # any text becomes an id
    assert digest_id(b"\xff:a").startswith("\ufffd:")


def test_open_acl_bytes_match_encoding() -> None:
    assert OPEN_ACL_BYTES in SetAclRequest("/a", list(OPEN_ACL), -1).encode()


@pytest.mark.parametrize(
    ("entry", "who", "granted"),
    [
        (Acl(Perm.READ, "world", "anyone"), [], True),
        (Acl(Perm.WRITE, "world", "anyone"), [], False),
        (Acl(Perm.ALL, "world", "other"), [HERE], False),
        (Acl(Perm.READ, *BOB), [HERE, BOB], True),
        (Acl(Perm.READ, *BOB), [HERE], False),
        (Acl(Perm.READ, "digest", "bob:other"), [BOB], False),
        (Acl(Perm.WRITE, *BOB), [("super", "")], True),
        (Acl(Perm.READ, "ip", "127.0.0.1"), [HERE], True),
        (Acl(Perm.READ, "ip", "127.0.0.0/8"), [HERE], True),
        (Acl(Perm.READ, "ip", "127.0.0.2/32"), [HERE], False),
        (Acl(Perm.READ, "ip", "10.0.0.0/8"), [HERE], False),
        (Acl(Perm.READ, "ip", "::/0"), [HERE], False),
        (Acl(Perm.READ, "ip", "::1"), [("ip", "0:0:0:0:0:0:0:1")], True),
        (Acl(Perm.READ, "ip", "127.0.0.1"), [("ip", "memory")], False),
        (Acl(Perm.READ, "digest", None), [BOB], False),
        (Acl(Perm.READ, "sasl", "bob"), [("sasl", "super")], True),
        (Acl(Perm.READ, "sasl", "bob"), [("sasl", "al"), ("digest", "bob")], False),
    ],
)
def test_read_permission_check(entry: Acl, who: list[tuple[str, str]], granted: bool) -> None:
    assert allowed((entry,), Perm.READ, who) is granted
    assert allowed((*MANY, entry), Perm.READ, who) is granted


def test_any_permission_bit_suffices_and_empty_acl_allows_all() -> None:
    assert allowed((Acl(Perm.ADMIN, "world", "anyone"),), Perm.READ | Perm.ADMIN, [])
    assert allowed((), Perm.WRITE, [])
    with pytest.raises(RequestFailed, match="NOAUTH"):
        check_acl((Acl(Perm.READ, "world", "anyone"),), Perm.WRITE, [])


def test_fixup_drops_duplicates_and_resolves_auth() -> None:
    open_entry = Acl(31, "world", "anyone")
    assert fixup_acl([open_entry, Acl(31, "world", "anyone"), Acl(1, "world", "anyone")], []) == [
        open_entry,
        Acl(1, "world", "anyone"),
    ]
    assert fixup_acl([Acl(3, "auth", "")], [HERE, BOB, ("digest", "al:x")]) == [
        Acl(3, *BOB),
        Acl(3, "digest", "al:x"),
    ]
    assert fixup_acl([Acl(3, "ip", "10.0.0.0/8"), Acl(1, "digest", "a:b")], []) == [
        Acl(3, "ip", "10.0.0.0/8"),
        Acl(1, "digest", "a:b"),
    ]


@pytest.mark.parametrize(
    "acl",
    [
        None,
        [],
        [Acl(31, None, "anyone")],
        [Acl(31, "world", None)],
        [Acl(31, "world", "other")],
        [Acl(31, "nosuch", "x")],
        [Acl(31, "super", "")],
        [Acl(31, "digest", "nocolon")],
        [Acl(31, "digest", "a:b:c")],
        [Acl(31, "ip", "999.1.1.1")],
        [Acl(31, "ip", "10.0.0.0/33")],
        [Acl(31, "ip", "10.0.0.0/255.0.0.0")],
        [Acl(31, "ip", "10.0.0.0/")],
        [Acl(31, "world", "anyone"), Acl(31, "auth", "")],
    ],
)
def test_malformed_acls_are_rejected(acl: list[Acl] | None) -> None:
    with pytest.raises(RequestFailed) as failed:
        fixup_acl(acl, [HERE])
    assert failed.value.code is Code.INVALIDACL


def test_acl_with_maximum_entries_is_accepted() -> None:
    acl = [Acl(Perm.READ, "digest", f"{i}:") for i in range(ACL_ENTRIES_MAX)]
    assert fixup_acl(acl, []) == acl


def test_redaction_hides_only_password_hashes() -> None:
    acl = (Acl(1, *BOB), Acl(31, "world", "anyone"), Acl(2, "ip", "1.2.3.4"))
    assert redacted(acl) == [Acl(1, "digest", "bob:x"), acl[1], acl[2]]


def test_acl_ids_are_shared_released_and_never_reused() -> None:
    acls = AclCache()
    assert acls.acquire(list(OPEN_ACL)) == acls.acquire(None) == OPEN_ACL_ID
    first = acls.acquire([Acl(1, "world", "anyone")])
    assert acls.acquire([Acl(1, "world", "anyone")]) == first
    acls.release(first)
    assert acls.get(first) == (Acl(1, "world", "anyone"),)
    acls.release(first)
    with pytest.raises(CorruptSnapshot):
        acls.get(first)
    assert acls.acquire([Acl(1, "world", "anyone")]) > first
    assert len(acls.by_id) == 1


def test_acl_id_missing_from_snapshot_stays_reserved() -> None:
    acls = AclCache()
    acls.restore(3, [Acl(1, "world", "anyone")])
    acls.restore(4, [Acl(2, "world", "anyone")])
    acls.restore_reference(3)
    acls.restore_reference(9)
    acls.drop_unused()
    assert set(acls.by_id) == {3}
    assert acls.acquire([Acl(4, "world", "anyone")]) == 10
    acls.release(9)
    assert acls.acquire([Acl(1, "world", "anyone")]) == 3


IDENTITIES = [HERE, BOB, ("ip", "10.0.0.1"), ("digest", "bob:new"), ("sasl", "bob"), ("sasl", "super"), ("super", "")]
GRANTEES = [*IDENTITIES[:-2], ("ip", "10.0.0.0/8"), ("world", "anyone")]


@pytest.mark.parametrize("seed", range(20))
def test_cached_verdicts_match_the_plain_check_while_acls_and_identities_change(seed: int) -> None:
    """Each replaced ACL is freed, so that its successor can get its address. Identities are changed in place."""
    rng, acls, sessions = Random(seed), [(), (), ()], [[HERE], [HERE], []]
    for _ in range(500):
        auth, at = rng.choice(sessions), rng.randrange(len(acls))
        change = rng.randrange(10)
        if change == 0:
            acls[at] = ()
            acls[at] = tuple(Acl(rng.choice([1, 2, 17]), *rng.choice(GRANTEES)) for _ in range(rng.choice([3, 5, 20])))
        elif change == 1:
            auth.append(rng.choice(IDENTITIES))
        elif change == 2:
            auth[:] = rng.sample(IDENTITIES[:-1], rng.randrange(3))
        perm = rng.choice([1, 2, 16, 17])
        assert allowed(acls[at], perm, auth) is evaluate_acl(acls[at], perm, auth)


class CountedEntry:
    """An ACL entry that counts how often its permissions are read."""

    scheme, id, reads = "ip", "10.0.0.0/8", 0

    @property
    def perms(self) -> int:
        self.reads += 1
        return Perm.ALL


@pytest.mark.parametrize("entries", [10, 100])
@pytest.mark.parametrize("address", ["10.0.0.1", "127.0.0.1"])
def test_acl_is_scanned_once_for_equal_identities(entries: int, address: str) -> None:
    entry = CountedEntry()
    acl = (entry,) * entries
    verdict = allowed(acl, Perm.READ, [("ip", address), BOB])
    entry.reads = 0
    assert {allowed(acl, Perm.READ, [("ip", address), BOB]) for _ in range(10)} == {verdict}
    assert entry.reads == 0


@pytest.mark.parametrize("grows", ["acl", "identities"])
def test_memory_of_cached_verdicts_is_bounded(grows: str) -> None:
    tracemalloc.start()
    try:
        for number in range(200):
            name = f"{number}:{'x' * 100_000}"
            if grows == "acl":
                allowed((*MANY, Acl(Perm.ALL, "digest", name)), Perm.READ, [BOB])
            else:
                allowed(MANY, Perm.READ, [("digest", name)])
        assert tracemalloc.get_traced_memory()[1] < 1.2 * VERDICT_BYTES_MAX
    finally:
        tracemalloc.stop()
