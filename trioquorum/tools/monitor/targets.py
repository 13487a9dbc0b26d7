"""Chooses the client addresses at which commands query the members of an ensemble."""

from collections import Counter
from collections.abc import Iterable

import msgspec

from trioquorum.config import PeerSpec
from trioquorum.embedding.addresses import QUORUM as SHARED_PORT_SCHEME
from trioquorum.transport import WILDCARD_HOSTS, Address
from trioquorum.zab.quorum import QuorumConfig


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """A peer to query. ``client`` is None if it has no client port; ``id`` is None for a bare host name."""

    client: Address | None
    id: int | None = None


def peer_targets(peers: Iterable[PeerSpec], *, prefer_tls: bool = False) -> list[Target]:
    """Return the targets to query for the peers of a configuration file."""
    found = [
        Target(client=choose_address((it.client, it.secure_client), it.quorum.host, prefer_tls=prefer_tls), id=it.id)
        for it in peers
    ]
    shared = shared_addresses(each.client for each in found)
    return [each for each in found if each.client not in shared] + [Target(client=client, id=None) for client in shared]


def member_targets(config: QuorumConfig, *, prefer_tls: bool) -> list[Target]:
    """Return the members that have their own client address in ``config``, or the shared port of a cluster."""
    found = []
    for sid, member in sorted(config.members.items()):
        quorum = Address.parse(member.quorum)
        if clients := [Address.parse(each) for each in (member.client, member.secure_client) if each is not None]:
            found.append(Target(client=choose_address(clients, quorum.host, prefer_tls=prefer_tls), id=sid))
        elif quorum.scheme == SHARED_PORT_SCHEME:
            found.append(Target(client=Address("tcp", quorum.host, quorum.port), id=sid))
    shared = shared_addresses(each.client for each in found)
    return [each for each in found if each.client not in shared]


def shared_addresses(clients: Iterable[Address | None]) -> list[Address]:
    """Return client addresses that several members share: loopback behind a proxy, which reaches only the local one."""
    return [client for client, count in Counter(filter(None, clients)).items() if count > 1]


def choose_address(clients: Iterable[Address | None], host: str, *, prefer_tls: bool = False) -> Address | None:
    """Choose the client address at which a command reaches a server; ``host`` replaces a wildcard host.

    The scheme of the result says whether to use TLS.
    """
    usable = [each for each in clients if each is not None and each.scheme in ("tcp", "tls")]
    found = min(usable, key=lambda each: (each.scheme == "tls") != prefer_tls, default=None)
    if found is not None and found.host in WILDCARD_HOSTS:
        return msgspec.structs.replace(found, host=host)
    return found
