"""Whole parts of the tree, a level at a time."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol, TypeVar

import anyio.lowlevel

from trioquorum.client.tasks import task_group
from trioquorum.client.transaction import Transaction
from trioquorum.errors import Code, RequestFailed

ASKED_AT_ONCE: Final = 500
DELETED_AT_ONCE: Final = 1000

T = TypeVar("T")


class Client(Protocol):
    """As much of ``trioquorum.client.Client`` as is needed here."""

    async def get_children(self, path: str) -> list[str]:
        """See there."""

    def transaction(self) -> Transaction:
        """See there."""


def join(parent: str, name: str) -> str:
    """The path of a child."""
    return f"{parent.rstrip('/')}/{name}"


async def ask_all(call: Callable[[str], Awaitable[T]], paths: Sequence[str]) -> list[T | None]:
    """What ``call`` says of each path, ``None`` where there is no node; many questions are under way at once."""
    found: list[T | None] = [None] * len(paths)

    await anyio.lowlevel.checkpoint()

    async def ask(place: int) -> None:
        await anyio.lowlevel.checkpoint()
        try:
            found[place] = await call(paths[place])
        except RequestFailed as error:
            if error.code is not Code.NONODE:
                raise

    for start in range(0, len(paths), ASKED_AT_ONCE):
        async with task_group() as tasks:
            for place in range(start, min(start + ASKED_AT_ONCE, len(paths))):
                tasks.start_soon(ask, place)
    return found


async def walk(
    client: Client, top: str, *, depth: int | None = None, without: Callable[[str], bool] = lambda _: False
) -> list[str]:
    """``top`` and every node below it, to that ``depth``, parents first; empty if it is not there."""
    await anyio.lowlevel.checkpoint()
    level, found = [top], []
    while level:
        children = await ask_all(client.get_children, level)
        known = [(path, names) for path, names in zip(level, children, strict=True) if names is not None]
        found += [path for path, _ in known]
        if depth is not None:
            depth -= 1
            if depth < 0:
                break
        level = [path for parent, names in known for name in sorted(names) if not without(path := join(parent, name))]
    return found


async def remove_tree(client: Client, top: str, *, without: Callable[[str], bool] = lambda _: False) -> None:
    """Delete a node with all below it, also while somebody still writes there. Does nothing without one.

    What is ``without`` stays, and so does what is above it.
    """
    await anyio.lowlevel.checkpoint()
    above: set[str] = set()

    def stays(path: str) -> bool:
        if not without(path):
            return False
        while (path := path.rpartition("/")[0]) and path not in above:
            above.add(path)
        return True

    while paths := [path for path in await walk(client, top, without=stays) if path not in above]:
        try:
            for end in range(len(paths), 0, -DELETED_AT_ONCE):
                batch = client.transaction()
                for path in reversed(paths[max(0, end - DELETED_AT_ONCE) : end]):
                    batch.delete(path)
                await batch.commit()
        except RequestFailed as error:
            if error.code not in (Code.NONODE, Code.NOTEMPTY):
                raise
