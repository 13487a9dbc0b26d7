"""ZooKeeper's jute records and constants for the client protocol (client-protocol §3–§7).

To add an operation:

1. Define it here, and name it in ``client_port/op_names.py``.
2. Handle a read in ``pipeline/reads.py`` and ``tree/reads.py``. If its reply can be large, add it to
   ``pipeline/slices.py``, ``_LARGE_REPLY_OPS`` and ``_CHILDREN_READS``, or it stalls other clients and escapes
   back-pressure.
3. For a write, extend ``WRITES``, ``wire/txn_records.py``, ``tree/prep.py``, ``tree/apply.py``,
   ``tree/digest_ahead.py``, ``reply_body``, ``pipeline/audit.py`` and ``past/replay.py``.
4. Add it to both clients, and to the simulator's workloads, model and checkers. The clients need a fallback, because a
   server closes the connection on an unknown opcode.
"""

from enum import IntEnum, IntFlag
from typing import Final

from trioquorum.wire.jute import Bool, Buffer, Int, Long, Record, Text, intern_vector

# Opcodes, special xids, event types, permissions, create modes (client-protocol §4, §5, §11, §12).


class Op(IntEnum):
    """Request and transaction types."""

    NOTIFICATION = 0
    CREATE = 1
    DELETE = 2
    EXISTS = 3
    GET_DATA = 4
    SET_DATA = 5
    GET_ACL = 6
    SET_ACL = 7
    GET_CHILDREN = 8
    SYNC = 9
    PING = 11
    GET_CHILDREN2 = 12
    CHECK = 13
    MULTI = 14
    CREATE2 = 15
    RECONFIG = 16
    CHECK_WATCHES = 17
    REMOVE_WATCHES = 18
    CREATE_CONTAINER = 19
    DELETE_CONTAINER = 20
    CREATE_TTL = 21
    MULTI_READ = 22
    AUTH = 100
    SET_WATCHES = 101
    SASL = 102
    GET_EPHEMERALS = 103
    GET_ALL_CHILDREN_NUMBER = 104
    SET_WATCHES2 = 105
    ADD_WATCH = 106
    WHO_AM_I = 107
    CREATE_SESSION = -10
    CLOSE_SESSION = -11
    ERROR = -1


WRITES = frozenset(
    int(op)  # Plain ints are faster to look up than enum members.
    for op in (
        Op.CREATE,
        Op.CREATE2,
        Op.CREATE_CONTAINER,
        Op.CREATE_TTL,
        Op.DELETE,
        Op.DELETE_CONTAINER,
        Op.SET_DATA,
        Op.SET_ACL,
        Op.MULTI,
        Op.RECONFIG,
        Op.CLOSE_SESSION,
    )
)
"""Opcodes that go through the leader and become transactions."""

REFUSED_WHEN_DISK_FULL = WRITES - {Op.CLOSE_SESSION, Op.RECONFIG, Op.DELETE}
"""Opcodes refused while disks are nearly full. Session operations, reconfig and deletes are still accepted."""


class Xid(IntEnum):
    """Reserved xids."""

    NOTIFICATION = -1
    PING = -2
    AUTH = -4
    SET_WATCHES = -8


class EventType(IntEnum):
    """Watch event types. Servers send only these."""

    NODE_CREATED = 1
    NODE_DELETED = 2
    NODE_DATA_CHANGED = 3
    NODE_CHILDREN_CHANGED = 4


SYNC_CONNECTED = 3


class Perm(IntFlag):
    """ACL permission bits."""

    READ = 1
    WRITE = 2
    CREATE = 4
    DELETE = 8
    ADMIN = 16
    ALL = 31


class CreateFlag(IntEnum):
    """Create modes (§14)."""

    PERSISTENT = 0
    EPHEMERAL = 1
    PERSISTENT_SEQUENTIAL = 2
    EPHEMERAL_SEQUENTIAL = 3
    CONTAINER = 4
    PERSISTENT_WITH_TTL = 5
    PERSISTENT_SEQUENTIAL_WITH_TTL = 6


CONTAINER_OWNER = -(2**63)
TTL_OWNER_MASK = -(2**56)  # top byte 0xff; the low 40 bits are the ttl in ms
TTL_MS_MAX = 2**40 - 1


class Id(Record):
    """A client identity in an authentication scheme."""

    scheme: Text
    id: Text


class Acl(Record):
    """One entry of an access control list: the permissions ``perms`` of the identity ``scheme:id``."""

    # ZooKeeper's record nests the identity; the bytes are the same.
    perms: Int
    scheme: Text
    id: Text


OPEN_ACL_LIST: Final = [Acl(Perm.ALL, "world", "anyone")]
"""The default ACL. Decoding returns this same list object, so an identity comparison recognizes it."""
OPEN_ACL_BYTES: Final = intern_vector(OPEN_ACL_LIST)


class Stat(Record):
    """The metadata of a znode, as clients see it."""

    czxid: Long
    mzxid: Long
    ctime: Long
    mtime: Long
    version: Int
    cversion: Int
    aversion: Int
    ephemeral_owner: Long
    data_length: Int
    num_children: Int
    pzxid: Long


class ConnectRequest(Record):
    """First frame of a client, without the optional trailing readOnly byte."""

    protocol_version: Int
    last_zxid_seen: Long
    timeout_ms: Int
    session: Long
    password: Buffer


class ConnectResponse(Record):
    """The reply to a ConnectRequest, without the optional trailing readOnly byte; timeout 0 means session expired."""

    protocol_version: Int
    timeout_ms: Int
    session: Long
    password: Buffer


class RequestHeader(Record):
    """The header of every request after the ConnectRequest."""

    xid: Int
    op: Int


class ReplyHeader(Record):
    """The header of every reply and watch notification."""

    xid: Int
    zxid: Long
    err: Int


class WatcherEvent(Record):
    """The body of a watch notification."""

    type: Int
    state: Int
    path: Text


class CreateRequest(Record):
    """The request of create, create2 and createContainer."""

    path: Text
    data: Buffer
    acl: list[Acl] | None
    flags: Int


class CreateTtlRequest(Record):
    """The request of createTTL."""

    path: Text
    data: Buffer
    acl: list[Acl] | None
    flags: Int
    ttl: Long


class PathRequest(Record):
    """The request of getACL, sync, getEphemerals, getAllChildrenNumber and deleteContainer."""

    path: Text


class PathWatchRequest(Record):
    """The request of exists, getData, getChildren and getChildren2."""

    path: Text
    watch: Bool


class PathVersionRequest(Record):
    """The request of delete and check."""

    path: Text
    version: Int


class PathTypeRequest(Record):
    """The request of checkWatches, removeWatches and addWatch (where ``type`` is the mode)."""

    path: Text
    type: Int


class SetDataRequest(Record):
    """The request of setData."""

    path: Text
    data: Buffer
    version: Int


class SetAclRequest(Record):
    """The request of setACL; ``version`` is the expected aversion."""

    path: Text
    acl: list[Acl] | None
    version: Int


class ReconfigRequest(Record):
    """The request of reconfig."""

    joining: Text
    leaving: Text
    new_members: Text
    config_id: Long


class AuthRequest(Record):
    """The request of addauth; ``type`` is ignored."""

    type: Int
    scheme: Text
    auth: Buffer


class SaslToken(Record):
    """A SASL token, in both request and response."""

    token: Buffer


class SetWatches(Record):
    """The request that registers watches again after a reconnect."""

    relative_zxid: Long
    data: list[str] | None
    exist: list[str] | None
    child: list[str] | None


class SetWatches2(Record):
    """``SetWatches`` extended with persistent and recursive watches."""

    relative_zxid: Long
    data: list[str] | None
    exist: list[str] | None
    child: list[str] | None
    persistent: list[str] | None
    recursive: list[str] | None


class MultiHeader(Record):
    """The header of each operation of a multi; one with ``done`` set terminates the list."""

    type: Int
    done: Bool
    err: Int


class PathResponse(Record):
    """The response to create and sync."""

    path: Text


class PathStatResponse(Record):
    """The response to create2, createContainer and createTTL."""

    path: Text
    stat: Stat


class StatResponse(Record):
    """The response to exists, setData and setACL."""

    stat: Stat


class DataResponse(Record):
    """The response to getData and reconfig."""

    data: Buffer
    stat: Stat


class AclResponse(Record):
    """The response to getACL."""

    acl: list[Acl] | None
    stat: Stat


class ChildrenResponse(Record):
    """The response to getChildren and getEphemerals."""

    children: list[str] | None


class Children2Response(Record):
    """The response to getChildren2."""

    children: list[str] | None
    stat: Stat


class IntResponse(Record):
    """The response to getAllChildrenNumber and addWatch, and ZooKeeper's ErrorResponse."""

    value: Int


class ClientInfo(Record):
    """One identity of a connection."""

    scheme: Text
    user: Text


class WhoAmIResponse(Record):
    """The response to whoAmI."""

    clients: list[ClientInfo] | None
