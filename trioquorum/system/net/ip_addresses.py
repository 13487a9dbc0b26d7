"""Classifies the host of an address by its text alone, without a DNS lookup."""

from ipaddress import ip_address


def is_ip(host: str) -> bool:
    """Return whether ``host`` is a literal IP address rather than a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is a loopback address or ``localhost``, without resolving names."""
    return host in ("localhost", "::1") or (host.startswith("127.") and host.replace(".", "").isdecimal())
