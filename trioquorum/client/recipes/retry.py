"""Building blocks of the recipes: requests that are retried until their outcome is known or the session has ended.

A request in flight on a lost connection may or may not have been executed. Reads and idempotent writes are simply sent
again. A sequential znode is looked up by its unique name prefix, as in Curator's protected mode.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TypeVar

import anyio

from trioquorum.client.client import Client
from trioquorum.client.core import State
from trioquorum.client.failures import Backoff, FailureKind, classify, retry_call as retry_call
from trioquorum.client.lease import CLOSED
from trioquorum.client.watches import WatchEvent
from trioquorum.errors import Code, RequestFailed

T = TypeVar("T")


class Change:
    """A one-time event: pass ``seen`` as the watcher of a read, then ``wait``. The end of the session also sets it."""

    def __init__(self) -> None:
        self._event = anyio.Event()
        self.events: list[WatchEvent] = []

    def seen(self, event: WatchEvent) -> None:
        """Set the event when the watch fires."""
        self.events.append(event)
        self._event.set()

    def on_state(self, state: State) -> None:
        """Set the event when the session ends; closing a session fires no watch."""
        if state.ended:
            self._event.set()

    async def wait(self) -> None:
        """Wait until the watch fires or the session ends."""
        await self._event.wait()


@contextmanager
def watch_for_change(client: Client, *paths: str) -> Iterator[Change]:
    """Yield a ``Change`` for watches on ``paths``, and remove its watchers at the end of the block."""
    change = Change()
    with client.shared_session.listening(change.on_state):
        try:
            yield change
        finally:
            for path in paths:  # Otherwise every check that saw no change would leak a watcher.
                client.forget(path, change.seen)


async def clean_up(client: Client, work: Callable[[], Awaitable[object]]) -> None:
    """Run the cleanup ``work`` even if the caller is cancelled; see ``Client.give_back``."""
    await client.give_back(work)


async def wait_writable(client: Client) -> None:
    """Wait until ``client`` has a session on a server that accepts writes; raise if the session has ended."""
    await client.shared_session.wait_writable(client._pinned_core)


async def retry_across_sessions(
    client: Client,
    work: Callable[[Client], Awaitable[T]],
    while_connecting: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> T:
    """Run ``work`` with a client bound to the current session, and run it again whenever it loses that session.

    It is also run again after losing its lease or its znode, and after a read-only server has refused it.
    ``while_connecting`` wraps each wait for a connection, to put a timeout on it.

    Raises:
        RequestFailed: SESSIONEXPIRED if no further session follows; any other error of ``work``.
    """
    while True:
        with while_connecting():
            await wait_writable(client)
        if client.shared_session.closing:
            raise RequestFailed(Code.SESSIONEXPIRED, "", CLOSED)
        try:
            return await work(client.this_session())
        except RequestFailed as error:
            if error.code not in (Code.SESSIONEXPIRED, Code.NOTREADONLY) or client.state.ended:
                raise


async def ensure(client: Client, path: str) -> None:
    """Create an empty znode and its ancestors, unless they exist.

    Raises:
        RequestFailed: permission is denied, or the session has ended.
    """
    await retry_call(partial(client.ensure, path))


async def _ensure_container(client: Client, path: str, data: bytes) -> None:
    """Create ``path`` as a container, which the servers delete once it is empty. Its ancestors are persistent.

    ZooKeeper 3.4 has no containers, so there ``path`` is persistent too.
    """
    try:
        await retry_call(partial(client.create, path, data, container=True, parents=True), Code.NODEEXISTS)
        return
    except RequestFailed as error:
        if error.code is not Code.UNIMPLEMENTED:
            raise
    await ensure(client, path)


async def create_numbered(client: Client, folder: str, name: str, data: bytes, folder_data: bytes = b"") -> str:
    """Create exactly one ephemeral sequential znode with the unique prefix ``name``; return its full name.

    A missing ``folder`` is created as a container with ``folder_data``. After a cancellation or failure, the znode is
    deleted if it exists.

    Raises:
        RequestFailed: permission is denied, or the session has ended.
    """
    backoff = Backoff()
    try:
        while True:
            try:
                path = await client.create(f"{folder}/{name}", data, ephemeral=True, sequence=True)
                return path.rpartition("/")[2]
            except RequestFailed as error:
                failure = error
            if failure.code is Code.NONODE:
                await _ensure_container(client, folder, folder_data)
                continue
            await backoff.wait_or_raise(failure)
            if classify(failure) is FailureKind.UNKNOWN and (found := await _find(client, folder, name)):
                return found[0]
    except BaseException:
        await clean_up(client, partial(remove_by_prefix, client, folder, name))
        raise


async def remove(client: Client, path: str) -> None:
    """Delete a znode that this client created, unless the znode or the session is gone."""
    await retry_call(partial(client.delete, path), Code.NONODE, Code.SESSIONEXPIRED)


async def _find(client: Client, folder: str, name: str) -> list[str]:
    """Return the children of ``folder`` that start with ``name``, after any earlier create has taken effect."""
    # A create sent to another server may still be in flight, and a sync does not wait for it. A write does, even one
    # that fails: a znode that does not exist after it never will.
    await retry_call(partial(client.delete, f"{folder}/{name}"), Code.NONODE, Code.NOAUTH)
    names = await retry_call(partial(client.get_children, folder), Code.NONODE) or []
    return sorted(each for each in names if each.startswith(name))


async def remove_by_prefix(client: Client, folder: str, name: str) -> None:
    """Delete the sequential znodes that an interrupted create with the prefix ``name`` may have left."""
    try:
        found = await _find(client, folder, name)
    except RequestFailed:
        return  # The session has ended or permission is denied; ephemeral znodes go with the session.
    for each in found:
        await remove(client, f"{folder}/{each}")
