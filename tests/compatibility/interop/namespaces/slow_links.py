"""High-latency links between peers, for any kernel with TUN devices; many kernels lack ``tc netem``.

Each peer has a TUN device in its namespace. A route sends the packets of a slow link into it, and this process writes
them to the receiver's device after the delay. This also slows existing connections, and TCP handshakes and
acknowledgements, which a stream proxy would answer immediately.
"""

import fcntl
import os
import socket
import struct
from collections.abc import AsyncIterator, Collection
from contextlib import ExitStack, asynccontextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import Final

import trio

from tests.compatibility.interop.namespaces.network import Network, inside_of, run

TUN: Final = Path("/dev/net/tun")
DEVICE: Final = "slow"
PACKETS_MAX: Final = 10_000
"""The limit on packets in flight from one peer; the device's queue drops any more."""

_TUNSETIFF: Final = 0x400454CA
_BARE_IP_PACKETS: Final = 0x0001 | 0x1000  # IFF_TUN, IFF_NO_PI
_PACKET_BYTES_MAX: Final = 1 << 16
_DESTINATION: Final = slice(16, 20)


@asynccontextmanager
async def slow_links(network: Network, ways: Collection[tuple[int, int]], delay_s: float) -> AsyncIterator[None]:
    """Delay each packet in the (from, to) directions ``ways`` by ``delay_s``. Packets in flight at exit are lost."""
    with ExitStack() as stack:
        devices: dict[bytes, int] = {}
        for node in {node for way in ways for node in way}:
            # The device and its routes end with the descriptor.
            device = stack.enter_context(_open_tun(network.namespace(node)))
            devices[socket.inet_aton(network.address(node))] = device.fileno()
            run("ip", "-n", network.namespace(node), "link", "set", DEVICE, "up")
        for a, b in ways:
            route = f"route add {network.address(b)} dev {DEVICE} src {network.address(a)}"
            run("ip", "-n", network.namespace(a), *route.split())
        async with trio.open_nursery() as nursery:
            for source in devices.values():
                sent, arriving = trio.open_memory_channel[tuple[float, bytes]](PACKETS_MAX)
                nursery.start_soon(_collect, source, sent, delay_s)
                nursery.start_soon(_deliver, arriving, devices)
            yield
            nursery.cancel_scope.cancel()


def _open_tun(namespace: str) -> FileIO:
    with inside_of(namespace):
        device = TUN.open("r+b", buffering=0)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _BARE_IP_PACKETS))
    os.set_blocking(device.fileno(), False)
    return device


async def _collect(device: int, sent: trio.MemorySendChannel[tuple[float, bytes]], delay_s: float) -> None:
    while True:
        await trio.lowlevel.wait_readable(device)
        with suppress(BlockingIOError):
            await sent.send((trio.current_time() + delay_s, os.read(device, _PACKET_BYTES_MAX)))


async def _deliver(arriving: trio.MemoryReceiveChannel[tuple[float, bytes]], devices: dict[bytes, int]) -> None:
    async for due, packet in arriving:
        await trio.sleep_until(due)
        if packet[_DESTINATION] in devices:  # A new device also sends a few packets of IPv6.
            os.write(devices[packet[_DESTINATION]], packet)
