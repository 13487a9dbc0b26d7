"""Breadth-first traversal and recursive deletion of subtrees, with pipelined requests."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol, TypeVar

import anyio.lowlevel

from trioquorum.client.tasks import task_group
from trioquorum.client.transaction import Transaction
from trioquorum.errors import Code, RequestFailed

IN_FLIGHT_MAX: Final = 500
DELETES_PER_MULTI: Final = 1000

T = TypeVar("T")


class Client(Protocol):
    """The subset of ``trioquorum.client.Client`` that this module needs."""

    async def get_children(self, path: str) -> list[str]:
        """Return the names of the children of ``path``."""

    def transaction(self) -> Transaction:
        """Start building a multi."""


def join(parent: str, name: str) -> str:
    """Return the path of the child ``name`` of ``parent``."""
    return f"{parent.rstrip('/')}/{name}"


async def call_for_each(call: Callable[[str], Awaitable[T]], paths: Sequence[str]) -> list[T | None]:
    """Run ``call`` on every path, with many requests in flight. The result is ``None`` for a missing znode."""
    found: list[T | None] = [None] * len(paths)

    await anyio.lowlevel.checkpoint()

    async def ask(index: int) -> None:
        await anyio.lowlevel.checkpoint()
        try:
            found[index] = await call(paths[index])
        except RequestFailed as error:
            if error.code is not Code.NONODE:
                raise

    for start in range(0, len(paths), IN_FLIGHT_MAX):
        async with task_group() as tasks:
            for index in range(start, min(start + IN_FLIGHT_MAX, len(paths))):
                tasks.start_soon(ask, index)
    return found


async def walk(
    client: Client, top: str, *, depth: int | None = None, without: Callable[[str], bool] = lambda _: False
) -> list[str]:
    """Return ``top`` and its descendants down to ``depth``, parents first, or an empty list if ``top`` is missing."""
    await anyio.lowlevel.checkpoint()
    level, found = [top], []
    while level:
        children = await call_for_each(client.get_children, level)
        known = [(path, names) for path, names in zip(level, children, strict=True) if names is not None]
        found += [path for path, _ in known]
        if depth is not None:
            depth -= 1
            if depth < 0:
                break
        level = [path for parent, names in known for name in sorted(names) if not without(path := join(parent, name))]
    return found


async def remove_tree(client: Client, top: str, *, without: Callable[[str], bool] = lambda _: False) -> None:
    """Delete a subtree, even while other clients write to it. Do nothing if ``top`` does not exist.

    Paths for which ``without`` is true are kept, with their descendants and ancestors.
    """
    await anyio.lowlevel.checkpoint()
    above: set[str] = set()

    def is_excluded(path: str) -> bool:
        if not without(path):
            return False
        while (path := path.rpartition("/")[0]) and path not in above:
            above.add(path)
        return True

    while paths := [path for path in await walk(client, top, without=is_excluded) if path not in above]:
        try:
            for end in range(len(paths), 0, -DELETES_PER_MULTI):
                batch = client.transaction()
                for path in reversed(paths[max(0, end - DELETES_PER_MULTI) : end]):
                    batch.delete(path)
                await batch.commit()
        except RequestFailed as error:
            if error.code not in (Code.NONODE, Code.NOTEMPTY):
                raise
