"""A plain ``with`` on an object of the async client names ``async with`` and the blocking class."""

import inspect
import re
from contextlib import AbstractContextManager
from unittest.mock import create_autospec

import pytest

from trioquorum.client import blocking, connect_tcp, recipes
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork

ARGUMENTS = {"path": "/a", "paths": ["/a"], "leases": 1, "count": 1, "items": ["a"]}
CLASSES = (it for it in map(vars(recipes).get, recipes.__all__) if inspect.isclass(it))
RECIPES = sorted({it.__name__ for it in CLASSES if list(inspect.signature(it.__init__).parameters)[1:2] == ["client"]})


def async_blocks(recipe):
    """Yield the recipe if it is an async context manager, and each one that its methods and attributes provide."""
    if hasattr(recipe, "__aenter__"):
        yield recipe
    for name, value in (*inspect.getmembers(type(recipe), inspect.isfunction), *vars(recipe).items()):
        if name.startswith("_"):
            continue
        if not inspect.isfunction(value):
            yield from async_blocks(value) if hasattr(value, "__aenter__") else ()
        elif re.match(r"[\w.]*(AsyncIterator|AsyncContextManager)", str(value.__annotations__["return"])):
            yield value(recipe)


def assert_refused(block, name):
    with pytest.raises(TypeError, match=rf"`async with`.*`trioquorum\.client\.blocking\.{name}`"), block:
        pass
    assert inspect.isclass(getattr(blocking, name))
    # Dependency-injection libraries choose between `with` and `async with` by these tests.
    assert not isinstance(block, AbstractContextManager)
    assert not any(hasattr(block, method) or method in dir(block) for method in ("__enter__", "__exit__"))
    assert all(hasattr(type(block), each) for each in dir(type(block)))


async def test_every_block_of_every_recipe_names_its_blocking_class(autojump_clock):
    refused = set()
    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble, ensemble.client() as client:
        for name in RECIPES:
            kind = getattr(recipes, name)
            recipe = kind(client, **{it: ARGUMENTS[it] for it in ARGUMENTS if it in inspect.signature(kind).parameters})
            for block in async_blocks(recipe):
                assert_refused(block, name)
                refused.add(name)
        assert_refused(client.transaction(), "Transaction")
        assert await client.get_children("/") == ["zookeeper"]
    assert refused >= {"Lock", "ReadWriteLock", "Election", "NodeCache", "Queue", "Members", "Counter", "DoubleBarrier"}


def test_connection_names_the_blocking_client():
    assert_refused(connect_tcp("127.0.0.1:1"), "Client")


async def test_subclass_names_the_blocking_class_of_its_base(autojump_clock):
    class ReportLock(recipes.Lock):
        pass

    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble, ensemble.client() as client:
        assert_refused(ReportLock(client, "/a"), "Lock")


async def test_block_still_works_as_a_decorator(autojump_clock):
    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble, ensemble.client() as client:
        lock = recipes.Lock(client, "/a")

        @lock.held()
        async def count_holders():
            return len(await lock.contenders())

        assert [await count_holders(), await count_holders(), len(await lock.contenders())] == [1, 1, 0]


def test_mock_refuses_a_plain_with():
    with pytest.raises(TypeError), create_autospec(recipes.Lock, instance=True):
        pass
