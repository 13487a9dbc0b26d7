"""The query for the outcomes of writes whose connection has broken (client-protocol §22).

The query is a getACL of a reserved path, followed by an ``OutcomeQuery``, because servers close the connection on an
unknown opcode. A server without the extension answers NONODE.
"""

from enum import IntEnum
from struct import pack, unpack
from typing import Final, NamedTuple

from trioquorum.errors import PeerProtocolError
from trioquorum.wire.fields import encode_text
from trioquorum.wire.jute import Buffer, Int, Long, Record

TRACKED_XID_MIN: Final = 0x7800_0000
"""Servers keep the results of writes from this xid on. A transaction holds its xid, so every server can tell."""

QUERY_XIDS_MAX: Final = 10_000
"""The number of writes in one query. A client has far fewer in flight."""

QUERY_PATH: Final = encode_text("/zookeeper/outcomes")
_REPLY_MARK: Final = b"outcomes"  # As the length of an ACL, this exceeds every frame.


class Verdict(IntEnum):
    """A server's statement about one write. All values except the first two leave its outcome unknown."""

    EXECUTED = 1
    NEVER_EXECUTED = 2
    """The write was not executed, and no copy of it that is still in transit can be."""
    UNSUPPORTED = 3
    """The server, or another member of its ensemble, lacks the extension."""
    NOT_RETRACTED = 4
    """The leader has not confirmed the retraction of the session's earlier requests."""
    RELOADED = 5
    """The server has loaded a snapshot that may contain the write. Another server may still have its result."""
    EVICTED = 6
    UNREADABLE = 7
    """The result shows a znode that the client may not read."""


class OutcomeQuery(NamedTuple):
    """The xids of unanswered writes, oldest first. None of these writes has ``after_zxid`` or a lower zxid."""

    after_zxid: int
    xids: list[int]


class Outcome(Record):
    """The ``Verdict`` on one write. For an executed write, the other fields are those of its reply."""

    verdict: Int
    zxid: Long = 0
    err: Int = 0
    body: Buffer = None


class Outcomes(Record):
    """The reply to a query, with one outcome for each of its xids."""

    writes: list[Outcome] | None


def encode_query(after_zxid: int, xids: list[int]) -> bytes:
    """Encode the body of the getACL that asks about the writes ``xids``."""
    return QUERY_PATH + pack(f">q{len(xids)}i", after_zxid, *xids)


def decode_query(body: bytes) -> OutcomeQuery | None:
    """Decode the body of a getACL; return None if it is an ordinary one.

    Raises:
        PeerProtocolError: the query is too long, or repeats an xid, which would multiply the size of its reply.
    """
    count, rest = divmod(len(body) - len(QUERY_PATH) - 8, 4)
    if count < 1 or rest or not body.startswith(QUERY_PATH):
        return None
    if count <= QUERY_XIDS_MAX:
        after_zxid, *xids = unpack(f">q{count}i", body[len(QUERY_PATH) :])
        if len(set(xids)) == count:
            return OutcomeQuery(after_zxid, xids)
    raise PeerProtocolError(f"a query for outcomes must have at most {QUERY_XIDS_MAX} xids, and repeat none")


def encode_outcomes(outcomes: list[Outcome]) -> bytes:
    """Encode the reply to a query."""
    return _REPLY_MARK + Outcomes(outcomes).encode()


def decode_outcomes(data: bytes, at: int) -> tuple[list[Outcome], int]:
    """Decode the reply to a query. An ordinary reply to a getACL has no outcomes."""
    if not data.startswith(_REPLY_MARK, at):
        return [], len(data)
    reply, end = Outcomes.decode_from(data, at + len(_REPLY_MARK))
    return reply.writes or [], end
