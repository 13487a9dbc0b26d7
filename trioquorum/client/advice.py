"""Names the next step after a common mistake in a program, such as a call that only kazoo has.

Advice is attached to an exception as a note, so its type and message stay what programs expect.
"""

import inspect
from collections.abc import Callable, Iterable
from functools import wraps
from typing import Final, ParamSpec, TypeVar

from trioquorum.errors import Code, RequestFailed
from trioquorum.wire.records import TTL_MS_MAX, Op

P = ParamSpec("P")
T = TypeVar("T")

_RECIPES: Final = {
    **{name: name for name in ("Lock", "Semaphore", "Election", "Queue", "Counter", "Barrier", "DoubleBarrier")},
    **dict.fromkeys(("ReadLock", "WriteLock"), "ReadWriteLock"),
    **dict.fromkeys(("Party", "ShallowParty"), "Members"),
    "lock": "Lock",
    "election": "Election",
    "DataWatch": "NodeCache",
    "ChildrenWatch": "ChildrenCache",
    "LockingQueue": "Queue",
    "SetPartitioner": "Partition",
    "NonBlockingLease": "TimedLease",
}
"""The recipe that replaces each attribute of kazoo's client."""

_METHODS: Final = {
    "stop disconnect": "call close()",
    "connect": "call start(), or use the client in a `with` statement",
    "ensure_path makedirs mkdir": "call ensure(path)",
    "add_listener": "pass on_state=function to the client, or use `with client.listen(function):`",
    "get_acls set_acls": "call get_acl(path) or set_acl(path, acl)",
    "connected client_state": "read client.state or client.state.connected",
    "client_id": "read client.session",
    "put set_data write": "call set(path, data), or create(path, data) for a new znode",
    "get_data read": "call get(path), which returns the data and the Stat",
    "ls list children": "call get_children(path)",
    "watch": "pass watch=function to get, or call add_watch(path, function)",
    "multi": "call transaction()",
}
"""Advice for the attributes that other clients have; each key lists names separated by spaces."""

_KEYWORDS: Final = {
    "timeout": "session_timeout_ms= takes milliseconds",
    "session_timeout": "session_timeout_ms= takes milliseconds",
    "makepath": "parents=True creates missing parents",
    "value": "data= takes the value",
    "host": "hosts= takes a string like '127.0.0.1:2181'",
    "port": "hosts= takes a string like '127.0.0.1:2181'",
}
"""Advice for the keyword arguments that other clients take. Each begins with the parameter that it recommends."""

_CREATES: Final = (Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.CREATE_TTL)

_PATH_RULE: Final = (
    "A path cannot contain control characters, private-use characters, or emoji and others above U+FFEF."
)
_WRITES_REFUSED: Final = "Servers refuse writes when they are low on memory or disk space; run `trioquorum status`."

_REFUSALS: Final[dict[tuple[int, Code], str]] = {
    **{(op, Code.NONODE): "The parent does not exist; create(..., parents=True) creates it." for op in _CREATES},
    **{(op, Code.NODEEXISTS): "If the znode is persistent, use set(path, data) or ensure(path)." for op in _CREATES},
    (Op.SET_DATA, Code.NONODE): "set changes only an existing znode; create(path, data) makes a new one.",
    (Op.DELETE, Code.NOTEMPTY): "The znode has children; delete(path, recursive=True) deletes them too.",
    (Op.CREATE_TTL, Code.BADARGUMENTS): f"ttl_ms must be between 1 and {TTL_MS_MAX}.",
    **{(op, Code.SYSTEMERROR): _WRITES_REFUSED for op in (*_CREATES, Op.SET_DATA, Op.SET_ACL, Op.MULTI)},
}


def add_refusal_advice(error: RequestFailed, op: int) -> RequestFailed:
    """Add a note to ``error`` if there is a usual way to avoid it in the operation ``op``, and return it."""
    if advice := _REFUSALS.get((op, error.code)):
        error.add_note(advice)
    if error.code is Code.BADARGUMENTS and not (error.path.isascii() and error.path.isprintable()):
        error.add_note(_PATH_RULE)
    return error


def missing_attribute_error(client: object, name: str, recipes: str) -> AttributeError:
    """Return the error for an attribute that a client lacks. ``recipes`` is the module of that client's recipes."""
    error = AttributeError(f"{type(client).__name__!r} object has no attribute {name!r}", name=name, obj=client)
    if name in _RECIPES:
        error.add_note(f"Import {_RECIPES[name]} from {recipes}, and pass it the client and the path.")
    elif advice := next((text for names, text in _METHODS.items() if name in names.split()), ""):
        error.add_note(f"Instead, {advice}.")
    return error


def add_argument_advice(error: TypeError, function: Callable[..., object], keywords: Iterable[str]) -> None:
    """Add the parameters of ``function`` to ``error``, if Python raised it because a call did not match them."""
    if not str(error).startswith(f"{function.__qualname__}() "):
        return
    signature = inspect.signature(function)
    parameters = [each for each in signature.parameters.values() if each.name != "self"]
    bare = inspect.Signature([inspect.Parameter(each.name, each.kind) for each in parameters])
    error.add_note(f"The parameters are {bare}.")
    for keyword in keywords:
        advice = _KEYWORDS.get(keyword, "")
        if keyword not in signature.parameters and advice.partition("=")[0] in signature.parameters:
            error.add_note(f"Instead of {keyword}=, {advice}.")


def list_parameters_on_mismatch(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate ``function``, so that a call with the wrong arguments is told the right ones."""

    @wraps(function)
    def call(*args: P.args, **options: P.kwargs) -> T:
        try:
            return function(*args, **options)
        except TypeError as error:
            add_argument_advice(error, function, options)
            raise

    vars(call)["__signature__"] = inspect.signature(function)  # ``getfullargspec`` does not follow ``__wrapped__``.
    return call
