"""Reports that a server is ready: to systemd, if its unit has ``Type=notify``, and in one log line."""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from trioquorum.events import ClientsListening, Established, Event, EventSink, PeerStarted, ReadOnlyBegan, StateChanged
from trioquorum.server.process.build import describe_build
from trioquorum.server.process.log import log_line
from trioquorum.system.platforms.processes import blocks_read
from trioquorum.system.platforms.sockets import send_unix_datagram
from trioquorum.system.polling.backends import missing_trio_internals
from trioquorum.transport import WILDCARD_HOSTS, Address

SOCKET_VARIABLE = "NOTIFY_SOCKET"

EXTEND_INTERVAL_S: Final = 5.0
EXTENSION_S: Final = 60
PROGRESS_CPU_S: Final = 0.05
"""Minimum CPU time per interval that counts as progress; a hung process uses less."""

_EXTEND_MESSAGE: Final = f"EXTEND_TIMEOUT_USEC={EXTENSION_S * 1_000_000}\nSTATUS=reading the data directory"


class ServiceManager:
    """Sends ``sd_notify`` messages to the service manager. Subscribe ``read`` to the server's events.

    A peer is ready once it has started, with or without a quorum: an ensemble's units that start sequentially must not
    wait for each other.
    """

    def __init__(self, address: str) -> None:
        # A leading @ denotes an abstract socket, whose address starts with a zero byte.
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        self._started = trio.Event()

    @classmethod
    def of_this_process(cls) -> "ServiceManager | None":
        """Return the service manager named by ``NOTIFY_SOCKET``, or ``None`` if the variable is not set."""
        address = os.environ.pop(SOCKET_VARIABLE, "")  # Child processes must not inherit it.
        return cls(address) if address else None

    def read(self, event: Event) -> None:
        """Report readiness and role changes to the service manager."""
        match event:
            case PeerStarted():
                self._started.set()
                self._send("READY=1\nSTATUS=starting")
            case Established():
                self._send(f"STATUS={event.role}, epoch {event.epoch}")
            case StateChanged(new="looking"):
                self._send("STATUS=looking for a leader")
            case ReadOnlyBegan():
                self._send("STATUS=read-only, there is no leader")

    async def extend_startup_timeout(self) -> None:
        """Extend the startup timeout for as long as loading the data makes progress.

        Otherwise systemd kills a unit that is not ready after ``TimeoutStartSec`` (90 seconds by default) and restarts
        it in an endless loop.
        """
        await trio.lowlevel.checkpoint()
        before = _resource_usage()
        if not self._started.is_set():
            self._send(_EXTEND_MESSAGE)  # The unit's own timeout may be shorter than the first interval.
        while not self._started.is_set():
            with trio.move_on_after(EXTEND_INTERVAL_S):
                await self._started.wait()
                return
            now = _resource_usage()
            if now[0] - before[0] > PROGRESS_CPU_S or now[1] > before[1]:
                self._send(_EXTEND_MESSAGE)
            before = now

    def _send(self, message: str) -> None:
        with suppress(OSError):  # The service manager is gone or busy; keep serving.
            send_unix_datagram(self._address, message.encode())


def _resource_usage() -> tuple[float, int]:
    """Return the CPU time used and the number of blocks read from disk."""
    return time.process_time(), blocks_read()


# The "ready" log line of ``serve``: client addresses, data directory and build.

_KINDS: Final = {"tcp": "", "tls": " by TLS"}


def log_when_ready(server: int, data_dir: Path) -> EventSink:
    """Return an event subscriber that logs one line when ``server`` starts serving for the first time."""
    addresses: dict[str, None] = {}
    logged = False

    def read(event: Event) -> None:
        nonlocal logged
        if isinstance(event, ClientsListening):
            addresses[event.address] = None
        elif isinstance(event, Established) and not logged:
            logged = True
            places = [place for place in map(_client_address, addresses) if place]
            if places:
                ready = f"ready, clients connect to {' and '.join(places)}"
                log_line("info", ready, server=server, data_dir=str(data_dir.absolute()), build=describe_build())
            if missing := ", ".join(missing_trio_internals()):
                log_line(
                    "warning", f"using a slower poller, because Trio {trio.__version__} lacks {missing}", server=server
                )

    return read


def _client_address(address: str) -> str:
    """Format an address as a client would write it; empty for in-process addresses."""
    scheme, _, place = address.partition("://")
    if scheme not in _KINDS:
        return ""
    found = Address.parse(address)
    if found.host in WILDCARD_HOSTS:
        place = f"port {found.port} of this machine"
    return f"{place}{_KINDS[scheme]}"
