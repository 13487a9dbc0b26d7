"""The jute record of each transaction type (disk-format §3)."""

from typing import Final

from trioquorum.wire.jute import Bool, Buffer, Int, Long, Record
from trioquorum.wire.records import Acl, Op


class CreateTxn(Record):
    """A create or create2. ``path`` is final; ``parent_cversion`` −1 means the parent's + 1 (logs before 3.4)."""

    path: str
    data: Buffer
    acl: list[Acl] | None
    ephemeral: Bool
    parent_cversion: Int


class CreateTxnV0(Record):
    """A create as logged before ZooKeeper 3.4."""

    path: str
    data: Buffer
    acl: list[Acl] | None
    ephemeral: Bool


class CreateTtlTxn(Record):
    """The creation of a TTL node."""

    path: str
    data: Buffer
    acl: list[Acl] | None
    parent_cversion: Int
    ttl: Long


class CreateContainerTxn(Record):
    """The creation of a container node."""

    path: str
    data: Buffer
    acl: list[Acl] | None
    parent_cversion: Int


class DeleteTxn(Record):
    """A delete or deleteContainer."""

    path: str


class SetDataTxn(Record):
    """A setData or reconfig; ``version`` is the new version."""

    path: str
    data: Buffer
    version: Int


class SetAclTxn(Record):
    """A setACL; ``version`` is the new aversion."""

    path: str
    acl: list[Acl] | None
    version: Int


class CheckVersionTxn(Record):
    """A version check, which occurs only inside a multi."""

    path: str
    version: Int


class SubTxn(Record):
    """One operation of a multi: its type and its encoded record."""

    type: Int
    data: Buffer


class MultiTxn(Record):
    """A multi: operations that are applied atomically."""

    txns: list[SubTxn] | None


class CreateSessionTxn(Record):
    """The creation of a session."""

    timeout_ms: Int


class CloseSessionTxn(Record):
    """The end of a session, with the paths of its ephemeral nodes (absent in logs before 3.6)."""

    paths: list[str] | None


class ErrorTxn(Record):
    """A failed write: it consumes a zxid and changes nothing."""

    err: Int


TxnRecord = (
    CreateTxn
    | CreateTtlTxn
    | CreateContainerTxn
    | DeleteTxn
    | SetDataTxn
    | SetAclTxn
    | CheckVersionTxn
    | MultiTxn
    | CreateSessionTxn
    | CloseSessionTxn
    | ErrorTxn
)


WITH_DATA: Final = (SetDataTxn, CreateTxn, CreateTtlTxn, CreateContainerTxn)
"""The record types that carry znode data."""

RECORD_TYPES: dict[int, type[Record]] = {
    Op.CREATE: CreateTxn,
    Op.CREATE2: CreateTxn,
    Op.CREATE_TTL: CreateTtlTxn,
    Op.CREATE_CONTAINER: CreateContainerTxn,
    Op.DELETE: DeleteTxn,
    Op.DELETE_CONTAINER: DeleteTxn,
    Op.SET_DATA: SetDataTxn,
    Op.RECONFIG: SetDataTxn,
    Op.SET_ACL: SetAclTxn,
    Op.CHECK: CheckVersionTxn,
    Op.MULTI: MultiTxn,
    Op.CREATE_SESSION: CreateSessionTxn,
    Op.CLOSE_SESSION: CloseSessionTxn,
    Op.ERROR: ErrorTxn,
}
