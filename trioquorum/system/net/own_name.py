"""Keeps a port that is bound by the machine's own host name off the public addresses that no record lists.

nss-myhostname and systemd-resolved answer that name with all addresses of the machine: always, or while DNS fails. So a
public address of that name counts only if the hosts file or a DNS server lists it, and a link-local one only if the
hosts file does. Other addresses and names are bound as they resolve. Every port that is bound by name uses this module.
"""

import logging
import socket
from contextlib import suppress
from functools import cache, partial
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Final

import trio

from trioquorum.system.net.host_names import Place, look_up_cached, resolve_host
from trioquorum.system.platforms.sockets import HOSTS_FILE

PRIVATE_NETWORKS: Final = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")
RESOLVED_STUB: Final = "127.0.0.53"
RESOLVED_UPSTREAM_FILE: Final = "/run/systemd/resolve/resolv.conf"
QUERY_TIMEOUT_S: Final = 5.0


def is_own_name(host: str) -> bool:
    """Return whether a resolver may answer ``host`` with the addresses of this machine."""
    own = socket.gethostname().lower()
    short = own.partition(".")[0]
    return host.lower().rstrip(".") in (own, short, f"{short}.local")


async def resolve_for_listening(host: str, port: int) -> list[Place]:
    """Resolve ``host`` to the addresses on which a port may listen.

    Raises:
        OSError: the name does not resolve, or has no usable address yet.
    """
    places = await resolve_host(host, port)
    if not is_own_name(host):
        return places
    listed = _read_hosts_file(host)
    unlisted = {name[0] for _, name in places if _is_public(name[0])} - listed
    if unlisted:
        unlisted -= await look_up_cached((host, "records"), partial(_query_records, host))
    # systemd-resolved omits the interface of a link-local address, without which it cannot be bound.
    local_only = {name[0] for _, name in places if ip_address(name[0]).is_link_local} - listed
    kept = [place for place in places if place[1][0] not in unlisted | local_only]
    problem = (
        f"not listening on {', '.join(sorted(unlisted or local_only))}, because neither DNS nor {HOSTS_FILE} lists it "
        f"for {host}; to choose the address, add the line `ADDRESS {host}` to {HOSTS_FILE}"
    )
    if not kept:  # DHCP or a VPN may still provide an address.
        raise socket.gaierror(socket.EAI_AGAIN, problem)
    if unlisted:
        _warn_once(problem)
    return kept


def _is_public(text: str) -> bool:
    ip = ip_address(text)
    return not (ip.is_loopback or ip.is_link_local or any(ip in ip_network(each) for each in PRIVATE_NETWORKS))


@cache
def _warn_once(text: str) -> None:
    logging.getLogger("trioquorum").warning("%s", text)


def _read_hosts_file(host: str) -> set[str]:
    found = set()
    with suppress(OSError):
        for line in Path(HOSTS_FILE).read_text(errors="replace").lower().splitlines():
            fields = line.partition("#")[0].split()
            if host.lower().rstrip(".") in fields[1:]:
                with suppress(ValueError):
                    found.add(str(ip_address(fields[0])))
    return found


async def _query_records(host: str, previous: set[str] | None) -> set[str]:
    """Return the addresses that DNS lists for ``host``, or the ``previous`` ones while DNS fails."""
    found = await trio.to_thread.run_sync(_query_dns, host, abandon_on_cancel=True)
    return (previous or set()) if found is None else found


def _query_dns(host: str) -> set[str] | None:
    import dns.exception
    import dns.resolver

    try:
        resolver = dns.resolver.Resolver()
        if RESOLVED_STUB in resolver.nameservers:  # It invents the same answer, so ask the servers behind it.
            resolver = dns.resolver.Resolver(RESOLVED_UPSTREAM_FILE)
        ask = partial(resolver.resolve, host, search=True, raise_on_no_answer=False, lifetime=QUERY_TIMEOUT_S)
        return {record.to_text() for kind in ("A", "AAAA") for record in ask(kind)}
    except dns.resolver.NXDOMAIN:
        return set()
    except dns.exception.DNSException, OSError, ValueError:
        return None
