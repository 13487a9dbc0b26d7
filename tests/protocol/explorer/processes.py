"""Stores each distinct state of a process once, so that a global state is a tuple of small numbers.

A process is a mutable object that holds production state machines. Its code runs once for each pair of state and
input, on a copy; every later occurrence of that pair is a dictionary lookup.
"""

from collections import deque
from enum import Enum

import msgspec

from trioquorum.zab.quorum import QuorumConfig


class Constant(tuple):
    """A tuple of hashable, immutable values, which needs no copying."""

    __slots__ = ()


class Processes:
    """The table of process states. ``processes[number]`` is a state, and must not be modified."""

    def __init__(self):
        self._objects = []
        self._frozen = []
        self._numbers = {}
        self._calls = {}

    def __getitem__(self, number):
        return self._objects[number]

    def add(self, process):
        """Return the number of the state that ``process`` is in."""
        frozen = freeze(process)
        number = self._numbers.setdefault(frozen, len(self._objects))
        if number == len(self._objects):
            self._objects.append(process)
            self._frozen.append(frozen)
        return number

    def call(self, number, method, *arguments):
        """Call ``method`` on a copy of a state, and return the next state and the contents of its ``outputs`` list."""
        key = number, method, arguments
        result = self._calls.get(key)
        if result is None:
            process = thaw(self._frozen[number])
            getattr(process, method)(*arguments)
            outputs, process.outputs = tuple(process.outputs), []
            result = self._calls[key] = self.add(process), outputs
        return result


_CONSTANTS = {int, bool, float, str, bytes, type(None), frozenset, range, Constant}
_SEQUENCES = (list, tuple, deque)
_CONFIGS = {}
_CONFIG_KEYS = {}
_FIELDS = {}


def freeze(value):
    """Return a canonical, hashable copy of ``value``. Objects must not be shared within it, except configurations."""
    kind = type(value)
    if kind in _CONSTANTS:
        return value
    if kind in _SEQUENCES:
        return (kind, *[item if type(item) in _CONSTANTS else freeze(item) for item in value])
    if kind is set:
        return set, frozenset(value)
    if kind is dict:
        return (dict, *[(key, freeze(value[key])) for key in sorted(value)])
    if kind is QuorumConfig:
        return _CONFIG_KEYS.get(id(value)) or _config_key(value)
    if isinstance(value, Enum | tuple) or (isinstance(value, msgspec.Struct) and value.__struct_config__.frozen):
        _CONSTANTS.add(kind)  # A subclass of tuple is a NamedTuple of plain values.
        return value
    fields = _FIELDS.get(kind) or _fields_of(value)
    items = [getattr(value, name) for name in fields]
    assert len(getattr(value, "__dict__", fields)) == len(fields), f"the attributes of {kind.__name__} vary"
    return (kind, *[item if type(item) in _CONSTANTS else freeze(item) for item in items])


def _config_key(config):
    key = QuorumConfig, config.text()
    if _CONFIGS.setdefault(key[1], config) is config:
        _CONFIG_KEYS[id(config)] = key
    return key


def _fields_of(value):
    kind = type(value)
    _FIELDS[kind] = tuple(getattr(kind, "__struct_fields__", None) or getattr(kind, "__slots__", None) or vars(value))
    return _FIELDS[kind]


def thaw(frozen):
    """Rebuild the value that ``freeze`` was given."""
    kind = frozen[0]
    if kind is set:
        return set(frozen[1])
    if kind is QuorumConfig:
        return _CONFIGS[frozen[1]]
    if kind is dict:
        return {key: thaw(item) if type(item) is tuple else item for key, item in frozen[1:]}
    items = [thaw(item) if type(item) is tuple else item for item in frozen[1:]]
    if kind in _SEQUENCES:
        return kind(items)
    if issubclass(kind, msgspec.Struct):
        return kind(*items)
    value = kind.__new__(kind)
    for name, item in zip(_FIELDS[kind], items, strict=True):
        setattr(value, name, item)
    return value
