"""Attaches one service after another to a peer's client ports.

The peer owns the ports, and a role attaches its service while it runs (``ClientGate.serve``). Without a service,
four-letter words are answered and sessions are refused. If configured, a read-only service is attached after a grace
period. It must stop before the next role changes the tree. When a role ends, its connections are closed, unless
``peer/clients/parked.py`` keeps them for the next one.

Refusing connections immediately between roles would be simpler. But after a handover the next role starts almost at
once, so new connections first wait for up to ``CONNECTION_GRACE_S``.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

import trio

from trioquorum.errors import LinkClosed, PeerProtocolError, RoleEnded
from trioquorum.server.client_port.client_ports import ClientPorts, drop_leftover_watches, drop_stale_requests
from trioquorum.server.peer.clients.parked import ParkedClients
from trioquorum.server.peer.clients.slices import run_slices
from trioquorum.server.pipeline.read_only import ReadOnlyService
from trioquorum.server.pipeline.service import Service
from trioquorum.zab.parking import Reason

READ_ONLY_GRACE_S: Final = 2.0

CONNECTION_GRACE_S: Final = 0.5
"""If the next leader is already known, new connections wait up to this long for the next role."""


class ClientGate:
    """Attaches at most one service to the client ports.

    ``read_only`` creates the service for a peer that has long been without a leader, if read-only mode is enabled
    (client-protocol §19).
    """

    def __init__(
        self,
        ports: ClientPorts,
        parked: ParkedClients,
        tick_s: float,
        read_only: Callable[[], ReadOnlyService | None] | None,
    ) -> None:
        self._ports = ports
        self._parked = parked
        self._tick_s = tick_s
        self._read_only = read_only
        self._looking = trio.CancelScope()
        self._pause = trio.CancelScope()
        self._service_tasks: trio.Nursery | None = None

    async def run_ports(self) -> None:
        """Run the client ports. They call the service, so an error that ends a role is raised in that role."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._parked.run, name="parked clients")
            while True:
                try:
                    await self._ports.run()
                except* (RoleEnded, LinkClosed, PeerProtocolError) as group:
                    if self._service_tasks is None:
                        raise
                    self._service_tasks.start_soon(_raise, group)

    async def end_pauses(self) -> None:
        """Accept connections from now on, and again whenever they have waited too long for the next role."""
        while True:
            self._ports.set_paused(False)
            with trio.CancelScope() as self._pause:
                await trio.sleep_forever()

    def pause_ports(self) -> None:
        """Let new connections wait for the service that is about to be attached, instead of refusing them."""
        self._ports.set_paused(True)
        self._pause.deadline = trio.current_time() + CONNECTION_GRACE_S

    def begin(self, role: trio.Nursery, *, soon: bool) -> None:
        """Refuse sessions until the next ``role`` serves; ``soon`` means that its leader is already known."""
        if soon:
            self.pause_ports()
            return
        self._ports.set_paused(False)
        if self._read_only is not None:
            self._looking = trio.CancelScope()
            role.start_soon(self._serve_read_only, self._read_only, name="read-only mode")

    async def _serve_read_only(self, read_only: Callable[[], ReadOnlyService | None]) -> None:
        """Wait for the grace period of client-protocol §19, then serve read-only clients."""
        with self._looking:
            await trio.sleep(max(READ_ONLY_GRACE_S, self._tick_s))
            await self._parked.close(Reason.DEADLINE)
            if (service := read_only()) is None:
                return
            async with self._attached(service, admits=True) as nursery:
                nursery.start_soon(run_slices, service, service.sliced_apply, name="large transactions")
                nursery.start_soon(run_slices, service, service.slow_answers, name="large replies")
                while True:
                    await trio.sleep(self._tick_s)
                    service.expire()

    async def stop_read_only(self) -> None:
        """Stop the read-only service and wait for it, before the next role changes the tree."""
        self._looking.cancel(reason="the next role is known")
        await trio.lowlevel.checkpoint()
        while self._service_tasks is not None:  # Its tasks are cancelled, and end within a few turns of the loop.
            await trio.lowlevel.checkpoint()

    async def serve(
        self, service: Service, heard_at: Callable[[], float | Reason] | None = None, *, admits: bool = True
    ) -> None:
        """Attach ``service`` until the role ends; it accepts sessions only if ``admits`` is true.

        ``heard_at`` returns the argument for ``ParkedClients.park``. A standalone server has none, and parks nothing.
        """
        async with self._attached(service, admits=admits):
            try:
                await self._parked.resume(service, admits=admits)
                await trio.sleep_forever()
            finally:
                self.pause_ports()
                if heard_at is not None:
                    self._parked.park(service, heard_at())
                if service.options.audit is not None:
                    service.options.audit.role_ended(self._parked.sessions)

    async def _clean_up(self, service: Service) -> None:
        """Close the connections that ``service`` has not taken over, then remove the watches that any leave behind."""
        await self._ports.drop_dismissed()
        await drop_leftover_watches(service)

    @asynccontextmanager
    async def _attached(self, service: Service, *, admits: bool) -> AsyncIterator[trio.Nursery]:
        """Attach ``service`` during the block, and afterwards close its connections that are not parked."""
        await trio.lowlevel.checkpoint_if_cancelled()
        ports = self._ports
        async with trio.open_nursery() as nursery:
            self._service_tasks = nursery
            ports.attach(service, admits=admits)
            ports.set_paused(False)
            try:
                nursery.start_soon(self._clean_up, service, name="watch cleanup")
                if admits and service.throttle is not None:
                    nursery.start_soon(drop_stale_requests, service, service.throttle, name="request throttle")
                yield nursery
            finally:
                ports.attach(None)
                with trio.CancelScope(shield=True):
                    await ports.drop_dismissed()
                self._service_tasks = None


async def _raise(error: Exception) -> None:
    raise error
