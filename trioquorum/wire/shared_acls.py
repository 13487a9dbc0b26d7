"""Decodes the ACLs of writes, and returns the same list for an ACL that was decoded recently.

An application usually gives all its znodes the same few ACLs. Decoding, validating, encoding and interning one takes
time for each of its entries, so a ``SharedAcl`` keeps the results of those steps for the next write.
"""

from collections.abc import Iterable
from typing import Final

from trioquorum.wire.fields import LENGTH_BYTES
from trioquorum.wire.jute import ConstantVector, Record
from trioquorum.wire.records import OPEN_ACL_BYTES, OPEN_ACL_LIST, Acl

RECENT_ACLS_MAX: Final = 8
SHARED_ACL_BYTES_MAX: Final = 16 << 10
"""A longer ACL is decoded for every write, so that the recent ones take little memory."""

AclKey = tuple[tuple[int, str | None, str | None], ...]


class SharedAcl(ConstantVector[Acl]):
    """An ACL that several requests and transactions may refer to. Neither it nor its entries may be modified.

    ``received`` are the bytes that it was decoded from. They differ from ``encoded`` if they have invalid UTF-8.
    ``valid_schemes`` is set once ``fixup_acl`` has accepted the ACL unchanged, with those schemes enabled.
    """

    __slots__ = ("key", "received", "valid_schemes")

    def __init__(self, entries: Iterable[Acl], received: bytes) -> None:
        super().__init__(entries)
        self.received = received
        # ASCII is valid UTF-8, so encoding such entries again would give the same bytes.
        self.encoded = received if received[LENGTH_BYTES:].isascii() else None
        self.key: AclKey | None = None
        self.valid_schemes: frozenset[str] | None = None


class _AclField(Record):
    """A record with only an ACL, for its generated codec."""

    acl: list[Acl] | None


_recent: Final[list[SharedAcl]] = []


def decode_acl(data: bytes, at: int) -> tuple[list[Acl] | None, int]:
    """Decode the ACL at ``at``; return it and the offset after it. The caller must not modify the ACL.

    Raises:
        PeerProtocolError: the ACL is truncated or malformed.
    """
    if data.startswith(OPEN_ACL_BYTES, at):
        return OPEN_ACL_LIST, at + len(OPEN_ACL_BYTES)
    for shared in _recent:
        # The encoding has its own lengths, so no encoded ACL is a prefix of another one.
        if data.startswith(shared.received, at):
            return shared, at + len(shared.received)
    field, end = _AclField.decode_from(data, at)
    if field.acl is None or end - at > SHARED_ACL_BYTES_MAX:
        return field.acl, end
    shared = SharedAcl(field.acl, data[at:end])
    _recent.insert(0, shared)
    del _recent[RECENT_ACLS_MAX:]
    return shared, end


def encode_acl(acl: list[Acl] | None) -> bytes:
    """Encode an ACL. A shared one is encoded at most once."""
    return _AclField(acl).encode()


def acl_key(acl: Iterable[Acl]) -> AclKey:
    """Return a hashable value that is equal for equal ACLs. That of a shared ACL is computed only once."""
    if isinstance(acl, SharedAcl) and acl.key is not None:
        return acl.key
    key = tuple([(entry.perms, entry.scheme, entry.id) for entry in acl])
    if isinstance(acl, SharedAcl):
        acl.key = key
    return key
