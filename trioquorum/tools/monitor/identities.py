"""Matches observations to members, so that a server with several addresses, or without an id, is counted once."""

from collections.abc import Sequence

from msgspec.structs import replace

from trioquorum.tools.monitor.observation import NO_ADDRESS, SILENT_ROLES, Observation, Role
from trioquorum.tools.monitor.targets import member_targets
from trioquorum.transport import Address
from trioquorum.zab.quorum import QuorumConfig


def drop_aliases(peers: Sequence[Observation]) -> list[Observation]:
    """Keep the first observation of each server that has answered at several addresses."""
    found: dict[object, Observation] = {}
    for peer in peers:
        identity = peer.config.text() if peer.config else peer.process or peer.address
        found.setdefault((peer.id, peer.role, peer.epoch, identity), peer)
    return list(found.values())


def merge_addresses(
    shared: Sequence[Observation], own: Sequence[Observation], config: QuorumConfig | None, *, prefer_tls: bool
) -> list[Observation]:
    """Return one observation of each server, from the addresses of a ``shared`` name and the members' ``own`` ones.

    A member's own address is preferred if it answers, because the certificate of its admin port names that host. A
    silent address of the name may be a further network of a server that has answered. So it is kept only if no address
    answers, or if a member is missing.
    """
    answered = [each for each in (*shared, *own) if each.role != Role.UNREACHABLE]
    if not answered:
        return list(shared)
    # A dual-stack server that reports no id must count only once.
    is_ipv6 = "[" in answered[0].address
    shared = [each for each in shared if each.id is not None or ("[" in each.address) == is_ipv6]
    preferred = {each.id: each for each in own if each.role not in SILENT_ROLES}
    found: dict[object, Observation] = {}
    for peer in shared:
        if peer.id in preferred:  # Through a load balancer, one id can come with the roles of several servers.
            found[peer.id] = preferred[peer.id]
        elif peer.role != Role.UNREACHABLE:
            is_unique = peer.id is None and peer.role in (Role.LEADER, Role.STANDALONE)
            found.setdefault((peer.role, peer.epoch) if is_unique else peer.address, peer)
    ids = {each.id for each in found.values()}
    merged = [*found.values(), *(each for each in own if each.id not in ids)]
    named = shared[0] if len(shared) == 1 else None
    if config is not None and (missing := config.members.keys() - {each.id for each in merged}):
        candidates = [*merged, *(each for each in shared if each.role == Role.UNREACHABLE)]
        identified = identify(candidates, config, prefer_tls=prefer_tls)
        if named is not None and named in candidates:
            named = identified[candidates.index(named)]
        merged, silent = identified[: len(merged)], identified[len(merged) :]
        merged += [each for each in silent if each.id in (None, *missing)]
    first = -1 if named is None else named.id  # Scripts find the server that they named in the first row.
    return sorted(merged, key=lambda each: (each.id != first, each.id is None, each.id or 0))


def identify(peers: Sequence[Observation], config: QuorumConfig, *, prefer_tls: bool) -> list[Observation]:
    """Return ``peers`` with missing ids filled in, where exactly one remaining member fits the peer's address."""
    listed = {each.id: str(each.client) for each in member_targets(config, prefer_tls=prefer_tls)}
    found = list(peers)
    for index, peer in enumerate(peers):
        if peer.id is None and peer.address != NO_ADDRESS:
            host, known = Address.parse(peer.address).host, {each.id for each in found}
            matches = [sid for sid, address in listed.items() if address == peer.address] or [
                sid
                for sid, member in config.members.items()
                if sid not in known and sid not in listed and Address.parse(member.quorum).host == host
            ]
            # A serving peer without an id may be another name of a member that has its row already.
            has_no_clients = peer.role in (Role.UNREACHABLE, Role.NOT_SERVING) or peer.is_clientless_leader
            if len(matches) == 1 and (matches[0] in listed or has_no_clients):
                found[index] = replace(peer, id=matches[0])
    return found
