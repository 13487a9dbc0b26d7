"""Keeps the shared port bound to the IP addresses to which the instance's own name resolves."""

import errno
from collections.abc import Awaitable, Callable

import trio

from trioquorum.net.host_names import resolve_host
from trioquorum.net.ip_addresses import is_ip
from trioquorum.transport import Address, Listener, Transport


class PortBinding:
    """Owns the listener on ``address``. ``serve`` must accept connections inside the cancel scope that it is given."""

    def __init__(
        self,
        tcp: Transport,
        address: Address,
        frame_bytes_max: int,
        serve: Callable[[Listener, trio.CancelScope], Awaitable[None]],
    ) -> None:
        self._tcp = tcp
        self._address = address
        self._frame_bytes_max = frame_bytes_max
        self._serve = serve
        self._listener: Listener | None = None
        self._accept_scope = trio.CancelScope()
        self._bound: set[str] = set()
        self._resolved: set[str] = set()  # may include addresses that are not local

    async def refresh(self, nursery: trio.Nursery) -> None:
        """Bind the port, or rebind it if the name has moved. Established connections stay open.

        Raises:
            OSError: the name cannot be bound. A listener on other addresses is kept, as the name may only be stale.
        """
        resolved = await self._resolve()
        if self._listener is not None and self._bound <= resolved == self._resolved:
            return
        try:
            listener = await self._tcp.listen(self._address, frame_bytes_max=self._frame_bytes_max)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or not self._bound & resolved:
                raise
            await self.aclose()  # The old listener occupies one of the new addresses.
            listener = await self._tcp.listen(self._address, frame_bytes_max=self._frame_bytes_max)
        try:
            await self.aclose()
        finally:
            self._listener, self._accept_scope = listener, trio.CancelScope()
        nursery.start_soon(self._serve, listener, self._accept_scope, name="shared port")
        if not is_ip(self._address.host):  # A listener on an in-memory network has no IP addresses.
            self._bound = {each.host for each in getattr(listener, "places", ())}
        self._resolved = resolved or await self._resolve()

    async def _resolve(self) -> set[str]:
        found = await resolve_host(self._address.host, self._address.port) if self._bound else ()
        return {name[0] for _, name in found}

    async def aclose(self) -> None:
        """Stop accepting connections, and release the port."""
        listener, self._listener, self._bound = self._listener, None, set()
        self._accept_scope.cancel(reason="the listener is closing")
        if listener is not None:
            await listener.aclose()
