"""Which requests the admin port accepts: a known host name, no foreign page, an allowed caller, the token.

A foreign page in the operator's browser can send requests here too, and can make its own name resolve to this machine.
So two headers are checked: Host must be a name that this port is known by (an IP address always is, as it cannot be
made to resolve elsewhere), and Origin, if present, must be the page of a peer.

Prometheus and health checks call a port by whatever name they were given, so the paths in ``ANY_HOST`` accept every
name. A foreign page that reaches them learns a few numbers, but no name of a znode, client or session, and changes
nothing. A port with a token requires it there too.
"""

import hmac
import re
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from trioquorum.admin.http import Head, Refused
from trioquorum.admin.settings import AdminSettings
from trioquorum.transport import LOOPBACK_HOSTS

TOKEN_PREFIX: Final = "token."
HOST_CHARS: Final = re.compile(r"[A-Za-z0-9.:\[\]-]{1,256}")

ANY_HOST: Final = frozenset(
    (
        *("/metrics", "/live", "/ready"),
        *(f"/commands/{name}" for name in ("ruok", "monitor", "mntr", "is_read_only", "isro")),
        *(f"/commands/{name}" for name in ("server_stats", "srvr", "dirs", "last_snapshot", "lsnp")),
    )
)
"""Paths whose answers consist of numbers, or of one word."""


def check_names(head: Head, settings: AdminSettings) -> None:
    """Host and Origin.

    Raises:
        Refused: one of them is not ours.
    """
    host = head.headers.get("host", "")
    if not _is_ours(host, settings) and (head.path not in ANY_HOST or head.wants_websocket):
        raise Refused(421, "this port is not known by that name")
    origin = head.headers.get("origin")
    if origin is not None and origin not in settings.origins and origin not in (f"http://{host}", f"https://{host}"):
        raise Refused(403, "pages of that origin are not accepted")


def check_remote_access(head: Head, settings: AdminSettings, ip: str) -> None:
    """Where the caller is, on a port that shows other machines numbers alone.

    Raises:
        Refused: it is on another machine, and asks for more.
    """
    if not settings.others_get_numbers or (head.path in ANY_HOST and head.method in ("GET", "HEAD")):
        return
    if ip and not ip_address(ip).is_loopback:
        raise Refused(
            403,
            "other machines are answered /metrics and /commands/ruok here; more needs --admin-token-file",
            fatal=True,
        )


def check_token(head: Head, settings: AdminSettings) -> None:
    """The token, in ``Authorization: Bearer`` or, for browsers, among the subprotocols of a WebSocket.

    Raises:
        Refused: it is missing or wrong.
    """
    if not settings.token:
        return
    # The caller's identity may follow a comma, for commands that need it.
    said = [head.headers.get("authorization", "").removeprefix("Bearer ").partition(",")[0].rstrip()]
    said += [name.removeprefix(TOKEN_PREFIX) for name in subprotocols(head) if name.startswith(TOKEN_PREFIX)]
    right = settings.token.encode()
    if not any(hmac.compare_digest(each.encode(), right) for each in said):
        raise Refused(401, "a token is required")


def subprotocols(head: Head) -> list[str]:
    """Return the subprotocols that a WebSocket client offers."""
    return [name.strip() for name in head.headers.get("sec-websocket-protocol", "").split(",")]


def _is_ours(host: str, settings: AdminSettings) -> bool:
    if not HOST_CHARS.fullmatch(host):
        return False
    try:
        name = urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return False
    if name in settings.hosts or (name == "localhost" and settings.host in LOOPBACK_HOSTS):
        return True
    try:
        ip_address(name)
    except ValueError:
        return False
    return True
