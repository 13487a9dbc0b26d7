"""The children of a few znodes, for a task that waits for them to change."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from trioquorum.client.client import Client
from trioquorum.client.core import State
from trioquorum.client.recipes.retry import Change, abandon_watch, ensure, retry_call
from trioquorum.client.watches import WatchEvent
from trioquorum.errors import Code


class Listings:
    """Lists a znode again only after its watch has fired. Without ``is_watching``, every call lists it."""

    def __init__(self, session: Client, *, is_watching: bool) -> None:
        self._session = session
        self._watcher = self._on_event if is_watching else None
        self._names: dict[str, list[str]] = {}
        self._watched: set[str] = set()
        self._change = Change()

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Allow calls during the block. After it, neither the client nor the server keeps a watch."""
        with self._session.shared_session.listening(self._on_state):
            try:
                yield
            finally:
                for path in sorted(self._watched):
                    abandon_watch(self._session, path, self._on_event)

    def is_current(self, path: str) -> bool:
        """Return whether ``get`` needs no request for ``path``."""
        return path in self._watched and not self._session.state.ended

    async def get(self, path: str) -> list[str]:
        """Return the children of ``path``, and create that znode if it is missing."""
        if self.is_current(path):
            return self._names[path]
        while True:
            if self._watcher is not None:
                self._watched.add(path)  # The event can arrive before this task sees the reply.
            names = await retry_call(partial(self._session.get_children, path, self._watcher), Code.NONODE)
            if names is not None:
                self._names[path] = names
                return names
            await ensure(self._session, path)

    async def wait(self) -> None:
        """Wait for the end of the session, or for a change since the previous call."""
        await self._change.wait()
        self._change = Change()

    def _on_event(self, event: WatchEvent) -> None:
        self._watched.discard(event.path)
        self._change.seen(event)

    def _on_state(self, state: State) -> None:
        self._change.on_state(state)
