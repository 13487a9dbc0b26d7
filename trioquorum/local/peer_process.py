"""A peer of ``trioquorum ensemble``: runs like ``serve``, over transports whose links its parent process can cut.

``python -m trioquorum.local.peer_process --id 1 --peers peers.toml ...``. Each line of standard input is a JSON list:
the peers to part from, from now on. The first one comes before the peer starts. At the end of the input it stops:
nothing watches over it any more.
"""

import argparse
import sys
from collections.abc import AsyncIterable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from trioquorum.admin.beside import serve
from trioquorum.admin.settings import AdminSettings, settings_of
from trioquorum.config import ServerConfig, load_peers_toml
from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.events import Events
from trioquorum.peer.run import Surroundings
from trioquorum.process.log import configure, logged_events
from trioquorum.process.running import allow_many_files, print_error, until_signalled
from trioquorum.transport import Address, Link, Listener, Transport, Transports

# Links between peers that can be cut at will: how ``trioquorum ensemble`` makes a partition on one machine.
#
# The end that dialled a link knows whose it is, and holds back what goes either way over it while the two are parted;
# so does the other one with the links that it dialled. Nothing is lost: after the partition what was held arrives, as
# TCP resends it.


class Cuts:
    """From which peers this one is parted."""

    def __init__(self) -> None:
        self._parted: frozenset[int] = frozenset()
        self._changed = trio.Event()

    def part_from(self, peers: Iterable[int]) -> None:
        """Let nothing pass to and from these, and everything to and from all others."""
        self._parted = frozenset(peers)
        self._changed.set()
        self._changed = trio.Event()

    async def wait_unparted(self, peer: int) -> None:
        """Wait while this peer is parted from ``peer``."""
        while peer in self._parted:
            await self._changed.wait()
        await trio.lowlevel.checkpoint()


class CutLink:
    """A link that this peer dialled."""

    def __init__(self, link: Link, peer: int, cuts: Cuts) -> None:
        self._link = link
        self._peer = peer
        self._cuts = cuts
        self._held: bytes | LinkClosed | PeerProtocolError | None = None

    @property
    def remote(self) -> str:
        """As the link below."""
        return self._link.remote

    async def send(self, frame: bytes) -> None:
        """Send when there is a way.

        Raises:
            LinkClosed: the link is gone.
            LocalProtocolError: the frame is larger than the link's limit.
        """
        await self._cuts.wait_unparted(self._peer)
        await self._link.send(frame)

    async def receive(self) -> bytes:
        """The next frame, or the end, once there is a way for it.

        Raises:
            LinkClosed: the link is gone.
            PeerProtocolError: the other end sent a frame over the limit.
        """
        if self._held is None:
            try:
                self._held = await self._link.receive()
            except (LinkClosed, PeerProtocolError) as ended:
                self._held = ended
        await self._cuts.wait_unparted(self._peer)
        held, self._held = self._held, None
        if isinstance(held, Exception):
            raise held
        return held

    async def aclose(self) -> None:
        """Close at once."""
        await self._link.aclose()


class CutTransports(Transports):
    """``inner``, but links to ``addresses``, which say whose they are, can be cut."""

    def __init__(self, inner: Transports, addresses: Mapping[Address, int], cuts: Cuts) -> None:
        super().__init__()
        self._inner = inner
        self._addresses = addresses
        self._cuts = cuts

    def __getitem__(self, scheme: str) -> Transport:
        if scheme not in self._by_scheme:
            self._by_scheme[scheme] = _CutTransport(self._inner[scheme], self._addresses, self._cuts)
        return self._by_scheme[scheme]


class _CutTransport:
    def __init__(self, inner: Transport, addresses: Mapping[Address, int], cuts: Cuts) -> None:
        self._inner = inner
        self._addresses = addresses
        self._cuts = cuts

    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:
        return await self._inner.listen(address, frame_bytes_max=frame_bytes_max)

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        peer = self._addresses.get(address)
        if peer is None:
            return await self._inner.connect(address, frame_bytes_max=frame_bytes_max)
        await self._cuts.wait_unparted(peer)
        link = await self._inner.connect(address, frame_bytes_max=frame_bytes_max)
        return CutLink(link, peer, self._cuts)


LINE_BYTES_MAX: Final = 4096
"""An order names peers, of which there are 255."""

STDIN: Final = 0


def main() -> None:
    """Run the peer until SIGINT, SIGTERM or the end of the input."""
    parser = argparse.ArgumentParser(prog="trioquorum.local.peer_process")
    parser.add_argument("--id", type=int, required=True)
    parser.add_argument("--peers", type=Path, required=True)
    parser.add_argument("--data-dir", type=Path, required=True)
    parser.add_argument("--log-level", default="info")
    parser.add_argument("--admin-origin", action="append", default=[])
    options = parser.parse_args()
    try:
        allow_many_files()
        config = load_peers_toml(options.peers, options.id, options.data_dir)
        configure(options.log_level, json=False)
        events = logged_events(config.my_id, options.log_level)
        # Who runs the ensemble reaches this peer at its admin port.
        admin = settings_of(config, origins=tuple(options.admin_origin), needed=True)
        trio.run(until_signalled, partial(run, config, events, admin))
    except (Exception, BaseExceptionGroup) as error:  # noqa: BLE001  (the process ends here, and says why)
        sys.exit(print_error(error))


async def run(config: ServerConfig, events: Events, admin: AdminSettings | None) -> None:
    """Run the peer until its input ends.

    Raises:
        Everything that ``admin.beside.serve`` raises.
    """
    cuts = Cuts()
    around = Surroundings(transports=CutTransports(Transports(), addresses_of(config), cuts))
    async with trio.lowlevel.FdStream(STDIN) as orders:
        lines = Lines(orders)
        if not await _obey_next(lines, cuts):
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_receive_orders, lines, cuts, nursery.cancel_scope, name="orders")
            await serve(config, events, admin, around)
            nursery.cancel_scope.cancel(reason="the peer ended")


def addresses_of(config: ServerConfig) -> dict[Address, int]:
    """Whose addresses the other peers' are."""
    others = [spec for spec in config.peers if spec.id != config.my_id]
    found = {address: spec.id for spec in others for address in (spec.quorum, spec.election)}
    return found | {spec.observer_master: spec.id for spec in others if spec.observer_master is not None}


class Lines:
    """Lines of a stream, one after the other."""

    def __init__(self, stream: AsyncIterable[bytes | bytearray]) -> None:
        self._stream = stream.__aiter__()
        self._read = b""

    async def next(self) -> bytes | None:
        """The next line; ``None`` at the end, which a line over ``LINE_BYTES_MAX`` is too."""
        await trio.lowlevel.checkpoint()
        while b"\n" not in self._read:
            if len(self._read) > LINE_BYTES_MAX:
                return None
            try:
                self._read += await anext(self._stream)
            except (StopAsyncIteration, trio.BrokenResourceError):
                return None
        line, _, self._read = self._read.partition(b"\n")
        return line


async def _obey_next(lines: Lines, cuts: Cuts) -> bool:
    """Carry the next order out; false when there is none."""
    line = await lines.next()
    if line is None:
        return False
    cuts.part_from(msgspec.json.decode(line, type=list[int]))
    return True


async def _receive_orders(lines: Lines, cuts: Cuts, scope: trio.CancelScope) -> None:
    while await _obey_next(lines, cuts):
        pass
    scope.cancel(reason="nobody watches over this peer any more")


if __name__ == "__main__":
    main()
