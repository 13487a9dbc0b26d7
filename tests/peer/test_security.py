"""Who protects the peers' links lets in peers alone, and is told at once where that protects nothing."""

from pathlib import Path

import pytest
import trio

from tests.kit.certificates import Authority
from trioquorum.config import PeerSpec
from trioquorum.errors import ConfigError, LinkClosed
from trioquorum.peer.security import LinkSecurity, check_use, transports_of
from trioquorum.transport import Address

PEM = Path("peer.pem")


def at(*schemes: str) -> list[PeerSpec]:
    return [
        PeerSpec(id=sid, quorum=Address(scheme, f"h{sid}", 1), election=Address(scheme, f"h{sid}", 2))
        for sid, scheme in enumerate(schemes, 1)
    ]


@pytest.mark.parametrize(
    ("security", "schemes", "options"),
    [
        (LinkSecurity(token="t"), ["tcp", "tcp"], "--link-token-file"),
        (LinkSecurity(token="t"), [], "--link-token-file"),
        (LinkSecurity(token="t", authority=PEM), ["tcp", "tcp"], "--link-token-file, --link-authority"),
        (LinkSecurity(certificate=PEM), ["tcp+ws", "tcp"], "--link-certificate"),
    ],
)
def test_who_protects_nothing_is_refused(security: LinkSecurity, schemes: list[str], options: str) -> None:
    with pytest.raises(ConfigError, match=f"no effect of {options}: .*, or drop what protects nothing"):
        list(check_use(security, at(*schemes)))


@pytest.mark.parametrize(
    ("security", "schemes", "open_by"),
    [
        (LinkSecurity(), ["tcp", "tcp"], []),
        (LinkSecurity(token="t"), ["ws", "ws"], []),
        (LinkSecurity(certificate=PEM, authority=PEM), ["wss", "wss"], []),
        (LinkSecurity(certificate=PEM, token="t"), ["wss", "wss"], []),
        (LinkSecurity(token="t", authority=PEM), ["ws", "ws"], ["no effect of --link-authority"]),
        (LinkSecurity(certificate=PEM), ["wss", "wss"], ["a certificate alone rejects nobody"]),
        (LinkSecurity(token="t"), ["tcp+ws", "tcp+ws"], ["WebSocket side of tcp+ws:// alone"]),
        (LinkSecurity(token="t"), ["ws", "tcp"], ["some peers are at tcp://"]),
    ],
)
def test_a_way_that_stays_open_is_told(security: LinkSecurity, schemes: list[str], open_by: list[str]) -> None:
    told = list(check_use(security, at(*schemes)))
    assert len(told) == len(open_by)
    assert all(part in line for part, line in zip(open_by, told, strict=True))


async def reached(accepting: LinkSecurity, dialling: LinkSecurity, at: str, by: str) -> bool:
    """Whether a frame arrives at who listens for ``at``, when it is called by the scheme ``by``."""
    listener = await transports_of(accepting)[at].listen(Address(at, "127.0.0.1"), frame_bytes_max=100)
    address = Address(by, "127.0.0.1", listener.address.port)
    try:
        with trio.fail_after(10):
            link = await transports_of(dialling)[by].connect(address, frame_bytes_max=100)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.send, b"a vote")
                accepted = await listener.accept()
                assert await accepted.receive() == b"a vote"
            await accepted.aclose()
            await link.aclose()
    except LinkClosed:
        return False
    finally:
        await listener.aclose()
    return True


async def test_peers_with_certificates_let_in_and_take_for_peers_those_of_their_authority(tmp_path: Path) -> None:
    ours, others = Authority(tmp_path, "ours"), Authority(tmp_path, "others")
    known, foreign = ours.issue("known.pem"), others.issue("foreign.pem")
    peer = LinkSecurity(certificate=known, authority=ours.file)
    assert await reached(peer, peer, "wss", "wss")
    for dialling in (
        LinkSecurity(authority=ours.file),
        LinkSecurity(certificate=foreign, authority=ours.file),
        LinkSecurity(certificate=known, authority=others.file),
        LinkSecurity(certificate=known),
    ):
        assert not await reached(peer, dialling, "wss", "wss")
    assert await reached(LinkSecurity(certificate=known), LinkSecurity(authority=ours.file), "wss", "wss")


@pytest.mark.parametrize("at", ["ws", "tcp+ws"])
async def test_peers_with_a_token_let_in_who_has_it(at: str) -> None:
    peer = LinkSecurity(token="ours")
    assert await reached(peer, peer, at, "ws")
    for dialling in (LinkSecurity(), LinkSecurity(token="others")):
        assert not await reached(peer, dialling, at, "ws")
