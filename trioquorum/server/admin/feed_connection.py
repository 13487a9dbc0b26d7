"""The feed WebSocket of one open page: sends frames and handles the page's requests.

``PageTask`` runs two tasks: one writes the frames that ``admin/event_broadcaster.py`` has queued for the page, the
other reads requests.
"""

from collections.abc import Callable, Iterator
from functools import partial

import trio
from trio_websocket import WebSocketConnection

from trioquorum.server.admin import feed, websockets
from trioquorum.server.admin.event_broadcaster import Hub, Page
from trioquorum.server.admin.event_file import EventFile, past_frames
from trioquorum.server.admin.settings import AdminLimits
from trioquorum.server.admin.state import ObservedPeer
from trioquorum.server.admin.task_tree import task_tree


class PageTask:
    """Serves the feed on one page's WebSocket."""

    def __init__(
        self,
        connection: WebSocketConnection,
        hub: Hub,
        state: ObservedPeer,
        limits: AdminLimits,
        past: EventFile,
        clients: Callable[[str], feed.Clients | feed.Problem],
    ) -> None:
        self._connection = connection
        self._past = past
        self._clients = clients
        self._past_requested = False
        self._hub = hub
        self._state = state
        self._limits = limits
        self._history_since: int | None = None
        self._history_at = -limits.history_pause_s

    async def run(self) -> None:
        """Serve the feed until the page disconnects, violates the protocol or stops reading."""
        with self._hub.open_page() as page:
            page.queue(feed.encode(self._snapshot(page)))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read, page, nursery.cancel_scope, name="page requests")
                await self._write(page)
                nursery.cancel_scope.cancel(reason="the page is gone")

    def _snapshot(self, page: Page) -> feed.Snapshot:
        hub = self._hub
        return self._state.snapshot(
            mono_us=hub.mono_us(),
            started_wall_ms=hub.started_wall_ms,
            seqs=(hub.oldest_seq, hub.next_seq),
            dropped=page.dropped,
            past=self._past.known,
            tasks=task_tree(self._limits.tasks_max, self._limits.task_depth_max),
        )

    async def _write(self, page: Page) -> None:
        while True:
            await page.waiting.wait()
            since, self._history_since = self._history_since, None
            if since is not None and not await self._send(self._hub.history(since)):
                return
            asked, self._past_requested = self._past_requested, False
            if asked and not await self._send(past_frames(self._state.peer, await self._past.before())):
                return
            message = page.next_message()
            if message and not await websockets.send(self._connection, message, self._limits):
                return
            # Coalesce the frames that arrive meanwhile: each message costs the peer a wake-up.
            await trio.sleep(self._limits.coalesce_s)

    async def _send(self, frames: Iterator[bytes]) -> bool:
        """Send a response that is too large for the page's queue; return false if the page has disconnected."""
        for frame in frames:
            if not await websockets.send(self._connection, feed.pack_frames([frame]), self._limits):
                return False
        return True

    async def _read(self, page: Page, scope: trio.CancelScope) -> None:
        await websockets.read_each(
            self._connection, self._limits, "question", feed.decode_request, partial(self._handle_request, page)
        )
        scope.cancel(reason="the page left")

    async def _handle_request(self, page: Page, ask: feed.AnyRequest | feed.Problem) -> None:
        match ask:
            case feed.AskSnapshot():
                page.queue(feed.encode(self._snapshot(page)))
            case feed.AskClients():
                page.queue(feed.encode(self._clients(ask.search)))
            case feed.AskTasks():
                self._send_tasks(page)
            case feed.AskTrace():
                if not self._hub.trace(page, on=ask.on):
                    page.queue(
                        feed.encode(feed.Problem(what="trace", reason="too many pages trace transactions already"))
                    )
            case feed.Problem():
                page.queue(feed.encode(ask))
            case feed.AskPast():
                self._past_requested = True
                page.waiting.set()
            case feed.AskHistory():
                self._request_history(page, ask.since_seq)

    def _send_tasks(self, page: Page) -> None:
        tree = task_tree(self._limits.tasks_max, self._limits.task_depth_max)
        if tree is not None:
            page.queue(feed.encode(feed.Tasks(wall_ms=self._hub.wall_ms(), mono_us=self._hub.mono_us(), tasks=tree)))

    def _request_history(self, page: Page, since_seq: int) -> None:
        now = trio.current_time()
        if self._history_since is not None or now - self._history_at < self._limits.history_pause_s:
            page.queue(feed.encode(feed.Problem(what="history", reason="requested too often")))
            return
        self._history_at, self._history_since = now, since_seq
        page.waiting.set()
