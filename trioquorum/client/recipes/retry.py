"""What every recipe needs: calls that are repeated until they are known to have happened, or the session is over.

A lost connection says nothing about the call that was under way. Reads, and writes that may happen twice, are simply
asked again; a node with a number is looked for by its name, which is given once.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import TypeVar

import anyio
import anyio.lowlevel

from trioquorum.client.client import UNKNOWN as UNKNOWN, Client
from trioquorum.client.core import State
from trioquorum.client.session import task_group
from trioquorum.client.watches import WatchEvent
from trioquorum.errors import Code, RequestFailed

T = TypeVar("T")


async def retry_call(call: Callable[[], Awaitable[T]], *but: Code) -> T | None:
    """The result of a call that may happen twice; ``None`` when it ends with one of the codes ``but``.

    Every try waits for a connection itself, so this does not spin.

    Raises:
        RequestFailed: any other code; SESSIONEXPIRED when the session is over.
    """
    while True:
        await anyio.lowlevel.checkpoint()
        try:
            return await call()
        except RequestFailed as error:
            if error.code in but:
                return None
            if error.code not in UNKNOWN:
                raise


class Change:
    """A change to wait for after a read: ``seen`` is the watcher, which is also notified of the session's end."""

    def __init__(self) -> None:
        self._event = anyio.Event()

    def seen(self, event: WatchEvent) -> None:
        """It happened."""
        del event
        self._event.set()

    def on_state(self, state: State) -> None:
        """The session has another state; closing it notifies no watcher."""
        if state.ended:
            self._event.set()

    async def wait(self) -> None:
        """Wait for it."""
        await self._event.wait()


@contextmanager
def change_of(client: Client, *paths: str) -> Iterator[Change]:
    """A change to look out for during the block, by a look at each of these nodes or its children."""
    change = Change()
    with client.listen(change.on_state):
        try:
            yield change
        finally:
            for path in paths:  # Or a watcher would pile up for each check that saw no change.
                client.forget(path, change.seen)


async def clean_up(client: Client, work: Callable[[], Awaitable[object]]) -> None:
    """Take away what a session must not leave behind, whatever cancels this: see ``Client.give_back``."""
    await client.give_back(work)


@asynccontextmanager
async def while_it_lasts(client: Client) -> AsyncIterator[None]:
    """Cancel the block as soon as the servers may have ended the session, and raise SESSIONEXPIRED then."""

    async def watch() -> None:
        await client.lapsed()
        raise RequestFailed(Code.SESSIONEXPIRED)

    async with task_group() as tasks:
        tasks.start_soon(watch)
        yield
        tasks.cancel_scope.cancel()


async def in_every_session(client: Client, work: Callable[[Client], Awaitable[T]]) -> T:
    """What ``work`` returns, which gets a client of the present session; when that is over it begins again in the next.

    Raises:
        RequestFailed: SESSIONEXPIRED when no session follows, as the client is closed; and whatever ``work`` raises.
    """
    while True:
        await anyio.lowlevel.checkpoint()
        try:
            return await work(client.this_session())
        except RequestFailed as error:
            if error.code is not Code.SESSIONEXPIRED or client.state.ended:
                raise


async def ensure(client: Client, path: str) -> None:
    """Make a node without data, and those above it, where there are none.

    Raises:
        RequestFailed: that is forbidden, or the session is over.
    """
    await retry_call(partial(client.ensure, path))


async def create_numbered(client: Client, folder: str, name: str, data: bytes) -> str:
    """Create an ephemeral ``name`` with the next number of ``folder``, which is made as well; the whole name.

    ``name`` must be unique. When this is cancelled, or fails, a node that was made all the same is removed.

    Raises:
        RequestFailed: that is forbidden, or the session is over.
    """
    return (await create_several(client, folder, name, (data,), ephemeral=True))[0]


async def create_several(
    client: Client, folder: str, name: str, entries: Sequence[bytes], *, ephemeral: bool
) -> list[str]:
    """The same for a node for each of ``entries``: all of them, with numbers that rise, or none."""
    try:
        while True:
            try:
                return await _create(client, f"{folder}/{name}", entries, ephemeral=ephemeral)
            except RequestFailed as error:
                if error.code is not Code.NONODE and error.code not in UNKNOWN:
                    raise
                lacks_folder = error.code is Code.NONODE
            if lacks_folder:
                await ensure(client, folder)
            elif found := await _find(client, folder, name):
                return found
    except BaseException:
        await clean_up(client, partial(_take_back, client, folder, name))
        raise


async def _create(client: Client, path: str, entries: Sequence[bytes], *, ephemeral: bool) -> list[str]:
    if len(entries) == 1:  # Servers have less work with it.
        return [(await client.create(path, entries[0], ephemeral=ephemeral, sequence=True)).rpartition("/")[2]]
    batch = client.transaction()
    for data in entries:
        batch.create(path, data, ephemeral=ephemeral, sequence=True)
    return [str(made).rpartition("/")[2] for made in await batch.commit()]


async def remove(client: Client, path: str) -> None:
    """Delete a node that this session made, if it is there and the session as well."""
    await retry_call(partial(client.delete, path), Code.NONODE, Code.SESSIONEXPIRED)


async def _find(client: Client, folder: str, name: str) -> list[str]:
    # What another server was asked may still be on its way, and a sync does not wait for that. A write does, also one
    # that comes to nothing: what is not there after it never will be.
    await retry_call(partial(client.delete, f"{folder}/{name}"), Code.NONODE, Code.NOAUTH)
    names = await retry_call(partial(client.get_children, folder), Code.NONODE) or []
    return sorted(each for each in names if each.startswith(name))


async def _take_back(client: Client, folder: str, name: str) -> None:
    try:
        found = await _find(client, folder, name)
    except RequestFailed:
        found = []  # Over, or forbidden: what is ephemeral goes with the session.
    for each in found:
        await remove(client, f"{folder}/{each}")
    await anyio.lowlevel.checkpoint()
