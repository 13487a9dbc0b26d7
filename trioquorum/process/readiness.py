"""Reports that a server is ready: to systemd, if its unit has ``Type=notify``, and to people, in one log line."""

import os
import resource
import socket
import time
from pathlib import Path
from typing import Final

import trio

from trioquorum.events import ClientsListening, Established, Event, EventSink, PeerStarted, ReadOnlyBegan, StateChanged
from trioquorum.process.build import in_words
from trioquorum.transport import WILDCARD_HOSTS, Address

VARIABLE = "NOTIFY_SOCKET"

BEAT_S: Final = 5.0
MORE_TIME_S: Final = 60
WORK_S: Final = 0.05
"""Of processor time in a beat; a process that hangs uses less."""

_MORE_TIME: Final = f"EXTEND_TIMEOUT_USEC={MORE_TIME_S * 1_000_000}\nSTATUS=reading the data directory"


class ServiceManager:
    """The service manager that started this process. Subscribe ``read`` to the server's events.

    A peer is ready when it takes part, with or without a quorum: units of an ensemble that are started one after the
    other must not wait for each other.
    """

    def __init__(self, address: str) -> None:
        # A socket without a name in the file system is written with an @, for which the kernel wants a zero byte.
        self._to = f"\0{address[1:]}" if address.startswith("@") else address
        self._started = trio.Event()

    @classmethod
    def of_this_process(cls) -> "ServiceManager | None":
        """``None`` where no service manager wants notifications."""
        address = os.environ.pop(VARIABLE, "")  # No child of this process speaks for it.
        return cls(address) if address else None

    def read(self, event: Event) -> None:
        """Pass on what matters of an event."""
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

    async def ask_for_time(self) -> None:
        """Have it wait while the data is read, however much that is, but not for a process that hangs.

        It would kill a unit that is not ready after ``TimeoutStartSec``, 90 seconds by default, and start it again, for
        ever.
        """
        await trio.lowlevel.checkpoint()
        before = _work_done()
        if not self._started.is_set():
            self._send(_MORE_TIME)  # A unit's own limit may be over before the first beat.
        while not self._started.is_set():
            with trio.move_on_after(BEAT_S):
                await self._started.wait()
                return
            now = _work_done()
            if now[0] - before[0] > WORK_S or now[1] > before[1]:
                self._send(_MORE_TIME)
            before = now

    def _send(self, message: str) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            try:
                sock.sendto(message.encode(), self._to)
            except OSError:
                return  # The service manager is gone or busy: the server goes on.


def _work_done() -> tuple[float, int]:
    """Processor time, and blocks that were read from disks."""
    return time.process_time(), resource.getrusage(resource.RUSAGE_SELF).ru_inblock


# The line that a newcomer looks for after ``serve``: where clients connect, where the data is, which build it is.

_KINDS: Final = {"tcp": "", "tls": " by TLS"}


def log_when_ready(server: int, data_dir: Path) -> EventSink:
    """A reader of the events of ``server`` that logs one line when it serves for the first time."""
    # Only servers log: commands that import this module do not wait for structlog.
    from trioquorum.process.log import log_line

    addresses: dict[str, None] = {}
    logged = False

    def read(event: Event) -> None:
        nonlocal logged
        if isinstance(event, ClientsListening):
            addresses[event.address] = None
        elif isinstance(event, Established) and not logged:
            logged = True
            places = [place for place in map(_place, addresses) if place]
            if places:
                ready = f"ready, clients connect to {' and '.join(places)}"
                log_line("info", ready, server=server, data_dir=str(data_dir.absolute()), build=in_words())

    return read


def _place(address: str) -> str:
    """The address as clients write it; nothing for one that only this process knows."""
    scheme, _, place = address.partition("://")
    if scheme not in _KINDS:
        return ""
    found = Address.parse(address)
    if found.host in WILDCARD_HOSTS:
        place = f"port {found.port} of this machine"
    return f"{place}{_KINDS[scheme]}"
