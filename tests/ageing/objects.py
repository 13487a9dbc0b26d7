"""Counts the Python objects that the servers and clients in this process keep alive."""

import gc
import sys
from collections import Counter
from types import FunctionType, ModuleType

import trio

from trioquorum.server.storage.results import SessionResults

_HARNESS = ("tests.", "_pytest", "pytest", "logging", "trioquorum.testing", "trioquorum.server.storage.memory_disk")
_HARNESS_CLASSES = ("MemoryNetwork", "Runner")


def list_tasks(task=None):
    task = task or trio.lowlevel.current_root_task()
    children = (child for nursery in task.child_nurseries for child in nursery.child_tasks)
    return [task, *(each for child in children for each in list_tasks(child))]


def walk(harness_data):
    """Return the objects that tasks and the product's modules reach, and the number of references by type.

    References are counted, because a list that grows by the same object is a leak too. The walk does not enter the
    simulation or ``harness_data``, which keep a history on purpose.
    """
    modules = [vars(module) for name, module in sys.modules.items() if _is_product(name)]
    waiting = [*modules, *(task.coro for task in list_tasks())]
    seen = {id(each): each for each in (*waiting, *harness_data)}
    references = Counter()
    while waiting:
        for each in _list_referents(waiting.pop()):
            references[type(each).__name__] += 1
            if id(each) not in seen and not _is_boundary(each):
                seen[id(each)] = each
                waiting.append(each)
    return list(seen.values()), references


def _is_product(module_name):
    return module_name.startswith("trioquorum") and not module_name.startswith(_HARNESS)


def _is_boundary(found):
    kind = type(found)
    if issubclass(kind, type):
        return not _is_product(str(found.__module__))
    if kind is SessionResults:  # They grow until they reach their bound, which ``test_outcomes.py`` checks.
        return True
    return kind is ModuleType or str(kind.__module__).startswith(_HARNESS) or kind.__name__ in _HARNESS_CLASSES


def _list_referents(found):
    if type(found) is FunctionType:  # Its globals would lead to every other module.
        return [found.__closure__, found.__defaults__]
    return gc.get_referents(found)
