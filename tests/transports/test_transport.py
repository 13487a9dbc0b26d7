"""The transport interface: lookup by scheme, and the example in its documentation."""

import re
from textwrap import dedent
from typing import Any

import pytest

from trioquorum import transport
from trioquorum.transport import Address, Transports
from trioquorum_transports.memory import MemoryNetwork

# ----------------------------------------------------------------------------------------------------------------------
# Transports by scheme.


@pytest.mark.parametrize(("given", "bound"), [("p1", "0.0.0.0"), ("::1", "::")])
async def test_listen_on_all_addresses_keeps_port(given: str, bound: str) -> None:
    inner = Transports(memory=MemoryNetwork().transport("p1"))
    transport = inner.on_all_addresses()["memory"]
    listener = await transport.listen(Address("memory", given, 7), frame_bytes_max=100)
    assert listener.address == Address("memory", bound, 7)
    link = await transport.connect(listener.address, frame_bytes_max=100)
    await link.send(b"hello")
    accepted = await listener.accept()
    assert await accepted.receive() == b"hello"
    for end in (link, accepted, listener):
        await end.aclose()


# ----------------------------------------------------------------------------------------------------------------------
# The transport that the interface's documentation shows carries frames.

FRAME_BYTES_MAX = 1000


@pytest.mark.realtime
async def test_docstring_example_transport_works() -> None:
    assert transport.__doc__ is not None
    shown = re.search(r"::\n((?:\n|    .*\n)+)", transport.__doc__)[1]
    made: dict[str, Any] = dict(vars(transport))
    exec(dedent(shown), made)  # noqa: S102
    tunnels = made["Tunnels"]()
    listener = await tunnels.listen(Address("tunnel", "peer1"), frame_bytes_max=FRAME_BYTES_MAX)
    there = Address("tunnel", "peer1", listener.address.port)
    dialled = await tunnels.connect(there, frame_bytes_max=FRAME_BYTES_MAX)
    accepted = await listener.accept()
    await dialled.send(b"frame")
    assert await accepted.receive() == b"frame"
    for each in (dialled, accepted, listener):
        await each.aclose()
