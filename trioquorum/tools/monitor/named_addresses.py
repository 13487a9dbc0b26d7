"""Splits a host name that stands for a whole ensemble into its IP addresses, so that commands can query each server."""

from contextlib import suppress

import trio

from trioquorum.system.net.host_names import resolve_host
from trioquorum.transport import LOOPBACK_HOSTS, Address


class NamedAddress(Address, frozen=True):
    """One of the IP addresses of the host ``name``. TLS still verifies the name."""

    name: str = ""


def tls_name_for(address: Address) -> str:
    """Return the host that TLS verifies at ``address``."""
    return address.name if isinstance(address, NamedAddress) else address.host


async def split_name(address: Address, timeout_s: float) -> list[NamedAddress]:
    """Return the IP addresses of the host, with the preferred family first, if that family has several.

    Return an empty list otherwise, and also if the lookup fails or times out.
    """
    if address.host not in LOOPBACK_HOSTS:
        with trio.move_on_after(timeout_s), suppress(OSError):
            families = {place[0]: family for family, place in await resolve_host(address.host, address.port)}
            preferred = next(iter(families.values()))
            if list(families.values()).count(preferred) > 1:
                ips = sorted(families, key=lambda ip: (families[ip] != preferred, ip))
                return [NamedAddress(address.scheme, ip, address.port, name=address.host) for ip in ips]
    return []
