"""Helpers for the tests that remove a safeguard, and require that the case which covers it then fails."""

import inspect
import textwrap
import traceback
from collections.abc import Callable
from types import CodeType
from typing import NamedTuple

import pytest
import trio

from tests.protocol.recovery.disks import disk_states

BROKEN_REMOVAL = ("NameError", "AttributeError", "TypeError")


class Safeguard(NamedTuple):
    """After ``remove``, ``case`` fails with ``failure`` in its traceback."""

    remove: Callable
    case: Callable
    failure: str

    def check(self, patch, *arguments):
        """Remove the safeguard, and require that the case fails in the expected way."""
        # Fill the cache first: other tests must not get disks that were written without the safeguard.
        disk_states()
        disk_states(3)
        self.remove(patch)
        with pytest.raises((Exception, BaseExceptionGroup, pytest.fail.Exception)) as raised:
            self.case(*arguments)
        failure = "".join(traceback.format_exception(raised.value))
        assert not any(error in failure for error in BROKEN_REMOVAL), f"the removal is broken:\n{failure}"
        assert self.failure in failure, f"the case fails for another reason:\n{failure}"


def both(first, second):
    """Return a removal of two safeguards that cover the same case."""
    return lambda patch: (first(patch), second(patch))


def stub(owner, name, result=None):
    return lambda patch: patch.setattr(owner, name, lambda *_, **__: result)


def async_stub(owner, name):
    async def do_nothing(*_, **__):
        await trio.lowlevel.checkpoint()

    return lambda patch: patch.setattr(owner, name, do_nothing)


def edit(function, old, new):
    """Return a removal that replaces the text ``old`` in the source of ``function``, for all its callers."""

    def remove(patch):
        source = textwrap.dedent(inspect.getsource(function))
        assert source.count(old) == 1, f"update this removal: {function.__qualname__} has changed"
        module = compile(source.replace(old, new), f"<edited {function.__qualname__}>", "exec")
        [code] = [it for it in module.co_consts if isinstance(it, CodeType) and it.co_name == function.__name__]
        patch.setattr(function, "__code__", code)

    return remove
