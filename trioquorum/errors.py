"""Every exception trioquorum raises on purpose, and ZooKeeper's result codes.

Errors say whose fault they are; each docstring says who raises it and what the catcher does with it.
"""

from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Final, Self


def leaves(error: BaseException) -> Iterator[BaseException]:
    """``error``, or what is in the group that it is."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from leaves(inner)
    else:
        yield error


def first_cause(error: BaseException) -> BaseException:
    """``error``, or the first one in the group that it is."""
    return next(leaves(error))


def name_cause(error: BaseException) -> str:
    """The first cause with its type, to look for a bug."""
    cause = first_cause(error)
    return f"{type(cause).__name__}: {cause}"


class TrioquorumError(Exception):
    """Base of everything raised on purpose."""


class LocalProtocolError(TrioquorumError):
    """We tried to send what the protocol forbids: our bug."""


class PeerProtocolError(TrioquorumError):
    """The other end broke the protocol (wire/, zab/): drop its link, keep serving."""


class FrameRefused(PeerProtocolError):
    """A frame of a forbidden length was announced (framing): serve ``frames``, which came before it, and close."""

    def __init__(self, size: int, limit: int, frames: list[bytes]) -> None:
        super().__init__(f"frame of {size} bytes, at most {limit} are taken")
        self.size = size
        self.limit = limit
        self.frames = frames


class LinkClosed(TrioquorumError):
    """The link is gone (transports): redial or step down."""


class ConnectFailed(LinkClosed):
    """Nothing answered at an address (transports): back off and dial again."""


class CallRefused(ConnectFailed):
    """One end of a call refuses the other, which is no peer to it (transports): log it for the operator."""


class ConfigError(TrioquorumError):
    """A configuration that cannot be used; the message names file and key path or line, and what to do."""


class StorageError(TrioquorumError):
    """A data directory that cannot be used or was damaged; the message names the file and what to do."""


class CorruptLog(StorageError):
    """A damaged record that is not a torn tail: start-up stops, nothing is skipped."""


class CorruptSnapshot(StorageError):
    """A snapshot whose content or checksum is wrong: the next older one is tried."""


class DiskFailed(StorageError):
    """A write or flush failed (storage/): fatal for the peer, never retried on the same file."""


class DiskFull(DiskFailed):
    """A write did not fit (storage/), and what is on disk is known: start again from it when there is room."""


class RoleEnded(TrioquorumError):
    """The present role cannot go on (peer/): the role's subtree ends and the peer is LOOKING again."""


class NotHandedOver(TrioquorumError):
    """The leadership stays where it is, or an election decides (peer/): the message says why."""


DOES_NOT_LEAD: Final = "this peer does not lead"
"""What a peer says that cannot give the leadership away as it has none."""


class NotRestored(TrioquorumError):
    """Another tree was not put in the place of the ensemble's, or that is not known (peer/): the message says why."""


class Code(IntEnum):
    """ZooKeeper result codes (client-protocol §9)."""

    OK = 0
    SYSTEMERROR = -1
    RUNTIMEINCONSISTENCY = -2
    DATAINCONSISTENCY = -3
    CONNECTIONLOSS = -4
    MARSHALLINGERROR = -5
    UNIMPLEMENTED = -6
    OPERATIONTIMEOUT = -7
    BADARGUMENTS = -8
    UNKNOWNSESSION = -12
    NEWCONFIGNOQUORUM = -13
    RECONFIGINPROGRESS = -14
    APIERROR = -100
    NONODE = -101
    NOAUTH = -102
    BADVERSION = -103
    NOCHILDRENFOREPHEMERALS = -108
    NODEEXISTS = -110
    NOTEMPTY = -111
    SESSIONEXPIRED = -112
    INVALIDCALLBACK = -113
    INVALIDACL = -114
    AUTHFAILED = -115
    SESSIONMOVED = -118
    NOTREADONLY = -119
    EPHEMERALONLOCALSESSION = -120
    NOWATCHER = -121
    REQUESTTIMEOUT = -122
    RECONFIGDISABLED = -123
    SESSIONCLOSEDREQUIRESASLAUTH = -124
    QUOTAEXCEEDED = -125
    THROTTLEDOP = -127


class RequestFailed(TrioquorumError):
    """A client's request fails with a result code (tree/, pipeline/): the code goes into the reply.

    Clients raise it with the ``path``, as the servers call it, and a ``reason`` if the code says too little. Its type
    is the one below that belongs to the code, where there is one.
    """

    def __new__(cls, code: Code | None = None, *_: object, **__: object) -> Self:
        """One of the right type; types that are a code of their own need none."""
        kind: type = _TYPES.get(code, cls) if cls is RequestFailed and code is not None else cls
        made: Self = super().__new__(kind)
        return made

    def __init__(self, code: Code, path: str = "", reason: str = "") -> None:
        super().__init__(": ".join(filter(None, (code.name, path, reason))))
        self.code = code
        self.path = path
        self.reason = reason

    def __reduce__(self) -> tuple[object, ...]:
        """Other processes get it whole."""
        return _again, (type(self), self.args, self.__dict__)


def _again(kind: type[RequestFailed], args: tuple[object, ...], known: dict[str, object]) -> RequestFailed:
    error = Exception.__new__(kind, *args)
    error.__dict__.update(known)
    return error


class NoNodeError(RequestFailed):
    """NONODE: there is no such node, or none above the one to be created."""


class NodeExistsError(RequestFailed):
    """NODEEXISTS: there is such a node already."""


class NotEmptyError(RequestFailed):
    """NOTEMPTY: a node that has children is not deleted."""


class BadVersionError(RequestFailed):
    """BADVERSION: somebody has changed the node since."""


class NoAuthError(RequestFailed):
    """NOAUTH: the ACL of the node does not allow it."""


class InvalidACLError(RequestFailed):
    """INVALIDACL: that is no ACL for this client."""


class BadArgumentsError(RequestFailed):
    """BADARGUMENTS: such as a path that is none."""


class NoChildrenForEphemeralsError(RequestFailed):
    """NOCHILDRENFOREPHEMERALS: the node above is ephemeral."""


class ConnectionLoss(RequestFailed):
    """CONNECTIONLOSS: there was no connection in time, or it broke: a write may have happened or not."""


class RequestTimeoutError(RequestFailed):
    """REQUESTTIMEOUT: there was no answer in time: a write may have happened or not."""


class SessionExpiredError(RequestFailed):
    """SESSIONEXPIRED: the session is over, and its ephemeral nodes are gone."""


class AuthFailedError(RequestFailed):
    """AUTHFAILED: the server refused an identity, and with it the session."""


_TYPES: Final[dict[Code, type[RequestFailed]]] = {
    Code.NONODE: NoNodeError,
    Code.NODEEXISTS: NodeExistsError,
    Code.NOTEMPTY: NotEmptyError,
    Code.BADVERSION: BadVersionError,
    Code.NOAUTH: NoAuthError,
    Code.INVALIDACL: InvalidACLError,
    Code.BADARGUMENTS: BadArgumentsError,
    Code.NOCHILDRENFOREPHEMERALS: NoChildrenForEphemeralsError,
    Code.CONNECTIONLOSS: ConnectionLoss,
    Code.REQUESTTIMEOUT: RequestTimeoutError,
    Code.SESSIONEXPIRED: SessionExpiredError,
    Code.AUTHFAILED: AuthFailedError,
}


class MemberIdTooLarge(RequestFailed):
    """A reconfiguration (zab/reconfig) names an id that only we refuse: shown only to clients that may reconfigure."""

    def __init__(self) -> None:
        super().__init__(Code.BADARGUMENTS)


class RequestTooLong(RequestFailed):
    """A request would become more than a limit (tree/): the caller writes that down, with the limit."""


class TakesLong(TrioquorumError):
    """An answer is to be made in slices (pipeline/)."""


class TimedOut(TrioquorumError, TimeoutError):
    """What a recipe waited for did not come within ``timeout=`` (client/): it left the line; try again later."""


class TransactionFailed(RequestFailed):
    """A multi was rolled back (client/): ``code`` is why, ``at`` the operation it hit, ``path`` its znode,
    ``codes`` one per operation.
    """

    def __init__(self, codes: list[Code], paths: Sequence[str] = ()) -> None:
        # Operations before the culprit carry OK, those after it RUNTIMEINCONSISTENCY (client-protocol §7).
        self.at = next(i for i, code in enumerate(codes) if code is not Code.OK)
        super().__init__(codes[self.at], paths[self.at] if paths else "")
        self.codes = codes
