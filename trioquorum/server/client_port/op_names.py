"""ZooKeeper's names for client operations: in the ``op_count_*`` metrics, and abbreviated in ``cons``."""

from collections.abc import Mapping
from typing import Final

from trioquorum.wire.records import Op

OPS_BY_NAME: Final[Mapping[str, tuple[Op, ...]]] = {
    "add_watch": (Op.ADD_WATCH,),
    "check": (Op.CHECK,),
    "check_watches": (Op.CHECK_WATCHES,),
    "close_session": (Op.CLOSE_SESSION,),
    "create": (Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.CREATE_TTL),
    "delete": (Op.DELETE,),
    "exists": (Op.EXISTS,),
    "get_acl": (Op.GET_ACL,),
    "get_all_children_number": (Op.GET_ALL_CHILDREN_NUMBER,),
    "get_children": (Op.GET_CHILDREN, Op.GET_CHILDREN2),
    "get_data": (Op.GET_DATA,),
    "get_ephemerals": (Op.GET_EPHEMERALS,),
    "multi": (Op.MULTI,),
    "multi_read": (Op.MULTI_READ,),
    "ping": (Op.PING,),
    "reconfig": (Op.RECONFIG,),
    "remove_watches": (Op.REMOVE_WATCHES,),
    "set_acl": (Op.SET_ACL,),
    "set_data": (Op.SET_DATA,),
    "set_watches": (Op.SET_WATCHES, Op.SET_WATCHES2),
    "sync": (Op.SYNC,),
    "who_am_i": (Op.WHO_AM_I,),
}

ABBREVIATIONS: Final[Mapping[int | None, str]] = {
    Op.CREATE_SESSION: "SESS",
    Op.PING: "PING",
    Op.MULTI: "MULT",
    Op.MULTI_READ: "MLTR",
    Op.CREATE: "CREA",
    Op.CREATE2: "CREA",
    Op.CREATE_TTL: "CREA",
    Op.CREATE_CONTAINER: "CREA",
    Op.DELETE: "DELE",
    Op.DELETE_CONTAINER: "DELE",
    Op.SET_DATA: "SETD",
    Op.RECONFIG: "RECO",
    Op.SET_ACL: "SETA",
    Op.CLOSE_SESSION: "CLOS",
    Op.SYNC: "SYNC",
    Op.CHECK: "CHEC",
    Op.EXISTS: "EXIS",
    Op.GET_DATA: "GETD",
    Op.SET_WATCHES: "SETW",
    Op.SET_WATCHES2: "STW2",
    Op.ADD_WATCH: "ADDW",
    Op.GET_ACL: "GETA",
    Op.GET_CHILDREN: "GETC",
    Op.GET_CHILDREN2: "GETC",
    Op.GET_ALL_CHILDREN_NUMBER: "GETACN",
    Op.CHECK_WATCHES: "CHKW",
    Op.REMOVE_WATCHES: "REMW",
    Op.WHO_AM_I: "HOMI",
    Op.GET_EPHEMERALS: "GETE",
}
