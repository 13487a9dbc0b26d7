"""Probes of the running event loop: its kind, its clock, and the origin and state of a cancellation.

The variables and awaitables of a task belong to the program, and may be proxies. So a probe reads only their classes,
and uses ``get_attribute``, because ``isinstance``, ``getattr``, ``==`` and a truth test can all run their code.
"""

import gc
import sys
import time
from collections.abc import Callable, Iterator
from types import BuiltinFunctionType, FunctionType, GetSetDescriptorType, MemberDescriptorType
from typing import Any, Final

from trioquorum.system.introspection import find_imported, report_unknown_layout
from trioquorum.system.introspection.parties import module_of

ANYIO_BACKEND: Final = "anyio._backends._asyncio"


def on_trio() -> bool:
    """Return whether the caller runs under Trio, without importing Trio."""
    trio = find_imported("trio")
    return trio is not None and bool(trio.lowlevel.in_trio_run())


def loop_clock() -> tuple[Callable[[], float], bool]:
    """Return the running event loop's clock, as a function that any thread may call, and whether it is real time."""
    if on_trio():
        clock = sys.modules["trio"].lowlevel.current_clock()
        is_default = type(clock).__module__.startswith("trio.") and not hasattr(clock, "jump")
        return clock.current_time, getattr(clock, "counts_real_time", is_default)
    asyncio = sys.modules["asyncio"]
    loop = asyncio.get_running_loop()
    # Loops with virtual time replace the method in Python; uvloop implements it in C.
    code = getattr(loop.time, "__code__", None)
    return loop.time, type(loop).__module__.startswith("uvloop") or code in (None, asyncio.BaseEventLoop.time.__code__)


def is_freezegun_active() -> bool:
    """Return whether freezegun has replaced the clock that event loops read."""
    return "freezegun" in sys.modules and not isinstance(time.monotonic, BuiltinFunctionType)


def is_cancelled_by_anyio(message: object) -> bool:
    """Return whether a cancel scope has called the ``Task.cancel`` that calls this function, with ``message``."""
    if not hasattr(getattr(sys.modules.get(ANYIO_BACKEND), "CancelScope", None), "_deliver_cancellation"):
        report_unknown_layout("AnyIO's cancel scopes", "cancelling all tasks also ends the client")
        return True
    return message is not None and module_of(sys._getframe(2)).startswith("anyio.")


def find_anyio_scopes(task: Any) -> set[Any]:
    """Return the AnyIO cancel scopes around the code of an asyncio task."""
    states = getattr(sys.modules.get(ANYIO_BACKEND), "_task_states", None)
    if (states is None and ANYIO_BACKEND in sys.modules) or not hasattr(task, "_fut_waiter"):
        report_unknown_layout("the state of an asyncio task", "the loss of a lock may cancel cleanup code")
    scopes, scope = set(), getattr(states and states.get(task), "cancel_scope", None)
    while scope is not None:
        scopes.add(scope)
        scope = getattr(scope, "_parent_scope", None)
    return scopes


def is_unwinding(task: Any) -> bool:
    """Return whether a ``CancelledError`` is on its way to an asyncio task, or is being handled by it."""
    asyncio = sys.modules["asyncio"]
    waiter: Any = getattr(task, "_fut_waiter", None)
    if any(type(each) is asyncio.CancelledError for frame in _walk_frames(task) for each in frame):
        return True
    if is_cancellation_pending(task) or get_attribute(waiter, "_cancel_requested"):  # The latter is ``gather``.
        return True
    return issubclass(type(waiter), asyncio.Task) and waiter.cancelling() > 0


def is_cancellation_pending(task: Any) -> bool:
    """Return whether the next step of a suspended asyncio task begins with a ``CancelledError``."""
    waiter = getattr(task, "_fut_waiter", None)
    if getattr(task, "_must_cancel", False):
        return True
    if waiter is None or not waiter.done():
        return False
    # ``gather`` reports its cancellation as an exception.
    error = get_attribute(waiter, "_exception")
    return waiter.cancelled() or issubclass(type(error), sys.modules["asyncio"].CancelledError)


def find_handled_errors(task: Any) -> list[BaseException]:
    """Return the exceptions of the ``except``, ``finally`` and ``async with`` handlers that a suspended task is in."""
    # A coroutine's last referent is the exception that it handles, if any. Nested handlers keep theirs on its stack.
    handlers = (frame for frame in _walk_frames(task) if frame and issubclass(type(frame[-1]), BaseException))
    return [each for frame in handlers for each in frame if issubclass(type(each), BaseException)]


def find_function_name(task: Any) -> str | None:
    """Return the qualified name of the coroutine function that an asyncio task runs, if it has one."""
    return next((each.__qualname__ for each in list_coroutines(task)), None)


def _walk_frames(task: Any) -> Iterator[list[Any]]:
    """Yield the objects that each coroutine or generator of a suspended asyncio task refers to, outermost first."""
    return map(gc.get_referents, list_coroutines(task))


def list_coroutines(task: Any) -> list[Any]:
    """Return the coroutines and generators that a suspended asyncio task is in, outermost first."""
    if task is sys.modules["asyncio"].current_task():  # Reading ``cr_await`` of a running coroutine can crash Python.
        return []
    coroutines, visited, awaited = [], set(), task.get_coro()
    while awaited is not None and (identity := id(awaited)) not in visited:  # A wrapper can refer to its own caller.
        visited.add(identity)
        if (field := _find_await_field(type(awaited))) is None:
            awaited = _unwrap(awaited)
        else:
            coroutines.append(awaited)
            awaited = field.__get__(awaited)
    return coroutines


def _find_await_field(kind: type) -> Any:
    """Return the built-in descriptor of what a coroutine or generator of class ``kind`` awaits, if it is one."""
    for name in ("cr_await", "ag_await", "gi_yieldfrom"):
        if name in kind.__dict__ and type(field := kind.__dict__[name]) in (GetSetDescriptorType, MemberDescriptorType):
            return field
    return None


def _unwrap(wrapper: object) -> object:
    """Return the coroutine or generator that ``wrapper`` drives, as ``asend`` or an instrumentation's proxy does."""
    referents = gc.get_referents(wrapper)
    referents += [value for each in referents if type(each) is dict for value in each.values()]
    return next((each for each in referents if _is_resumable(type(each))), None)


def _is_resumable(kind: type) -> bool:
    return any("throw" in each.__dict__ or "athrow" in each.__dict__ for each in kind.__mro__)


def get_attribute(instance: object, name: str) -> Any:
    """Return an attribute, or None, without calling the ``__getattr__`` or ``__getattribute__`` of its class."""
    try:
        return object.__getattribute__(instance, name)
    except AttributeError:
        return None


def refers_to_task_group(task: Any) -> bool:
    """Return whether a suspended task refers to any task group. This is much cheaper than finding their children."""
    base = sys.modules["asyncio"].TaskGroup
    kinds = [type(each) for frame in _walk_frames(task) for each in frame]
    return "TaskGroup" in [each.__name__ for each in kinds] or any(map(base.__subclasscheck__, kinds))


def find_awaited_task_group(task: Any) -> object | None:
    """Return the ``asyncio.TaskGroup`` at whose end a suspended task waits, if any."""
    return _select_awaited_group(task, _find_asyncio_groups(task))


def _select_awaited_group(task: Any, groups: Iterator[object]) -> object | None:
    if (waiter := getattr(task, "_fut_waiter", None)) is None:
        return None
    return next((each for each in groups if get_attribute(each, "_on_completed_fut") is waiter), None)


def _find_asyncio_groups(task: Any) -> Iterator[object]:
    kind = sys.modules["asyncio"].TaskGroup
    return (each for frame in _walk_frames(task) for each in frame if issubclass(type(each), kind))


def find_group_children(group: object) -> list[Any]:
    """Return the tasks for which an ``asyncio.TaskGroup`` still waits."""
    return list(get_attribute(group, "_tasks") or ())


def find_children_of_open_groups(task: Any) -> set[Any]:
    """Return the children of each ``asyncio.TaskGroup`` that a suspended task has entered."""
    entered = (each for each in _find_asyncio_groups(task) if get_attribute(each, "_parent_task") is task)
    return {child for each in entered for child in find_group_children(each)}


def find_children_of_anyio_groups(task: Any, outer_scopes: set[Any]) -> list[Any]:
    """Return the children of the AnyIO task groups that a suspended task has entered inside ``outer_scopes``."""
    scopes = set(map(id, find_anyio_scopes(task) - outer_scopes))
    entered = {id(each): each for each in _find_groups(task) if id(get_attribute(each, "cancel_scope")) in scopes}
    return [child for each in entered.values() for child in find_group_children(each)]


def _find_groups(task: Any) -> Iterator[object]:
    return (each for frame in _walk_frames(task) for each in frame if type(each).__name__ == "TaskGroup")


def find_uncancelled_group_children(task: Any) -> list[Any]:
    """Return the uncancelled children of the asyncio or AnyIO task group at whose end a suspended task waits."""
    group = _select_awaited_group(task, _find_groups(task))
    if (scope := get_attribute(group, "cancel_scope")) is not None and scope.cancel_called:
        return []  # AnyIO cancels a shielded child later.
    return [each for each in find_group_children(group) if not each.done() and not each.cancelling()]


def awaits_gather(task: Any) -> bool:
    """Return whether a suspended asyncio task waits for ``asyncio.gather``."""
    return get_attribute(getattr(task, "_fut_waiter", None), "_children") is not None


def is_gathered(task: Any) -> bool:
    """Return whether an asyncio task is a child of ``asyncio.gather``."""
    callbacks = getattr(task, "_callbacks", None) or ()
    return any(type(each) is FunctionType and each.__qualname__.startswith("gather.") for each, _ in callbacks)


def find_cancelled_children(task: Any) -> list[Any]:
    """Return the cancelled tasks that an asyncio task awaits: directly, in ``gather`` or in a group."""
    if (group := find_awaited_task_group(task)) is not None:
        return find_group_children(group) if get_attribute(group, "_aborting") else []
    return [each for each in find_awaited_tasks(task) if not each.done() and each.cancelling()]


def find_awaited_tasks(task: Any) -> list[Any]:
    """Return the tasks that an asyncio task awaits directly or in ``gather``, including those that have ended."""
    futures: list[Any] = [getattr(task, "_fut_waiter", None)]
    tasks, visited = [], set()
    while futures:  # The children of ``gather`` can be other calls of ``gather``.
        if (identity := id(future := futures.pop())) in visited:
            continue
        visited.add(identity)
        if get_attribute(future, "cancelling") is not None:
            tasks.append(future)
        elif type(children := get_attribute(future, "_children")) is list:
            futures += reversed(children)
    return tasks


def is_runnable(task: Any) -> bool:
    """Return whether the next step of an asyncio task is running or scheduled."""
    waiter = getattr(task, "_fut_waiter", None)
    return not task.done() and (waiter is None or waiter.done())


def call_after_step(task: Any, callback: Callable[..., object]) -> None:
    """Call ``callback`` as soon as an asyncio task has run up to its next ``await``."""
    waiter = getattr(task, "_fut_waiter", None)
    (task.get_loop().call_soon if waiter is None else waiter.add_done_callback)(callback)
