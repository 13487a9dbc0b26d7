"""Server addresses from a connect string or from the ensemble's configuration (``ConnectStringParser``)."""

import re
import secrets
import ssl
from collections.abc import Iterable
from typing import Final

import anyio
import msgspec
from anyio.abc import ByteStream

from trioquorum.client.chroot import Chroot
from trioquorum.errors import ConfigError

CLIENT_PORT: Final = 2181
PORT_MAX: Final = 0xFFFF

_ADDRESS: Final = re.compile(r"(?:tcp://)?(?:(\[[^]]*\]|[^:|]*):)?(\d+)")
_WILDCARD_HOSTS: Final = frozenset(("", "0.0.0.0", "::", "0:0:0:0:0:0:0:0"))


class Server(msgspec.Struct, frozen=True):
    """The client address of a server; calling it opens a connection."""

    host: str
    port: int
    tls: ssl.SSLContext | None = None

    async def __call__(self) -> ByteStream:
        """Open a connection to the server."""
        if self.tls is None:
            return await anyio.connect_tcp(self.host, self.port)
        return await anyio.connect_tcp(self.host, self.port, ssl_context=self.tls)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def shuffled(servers: Iterable[Server]) -> list[Server]:
    """Deduplicate and shuffle servers, so that clients with the same list spread over them."""
    found = list(dict.fromkeys(servers))
    secrets.SystemRandom().shuffle(found)
    return found


def split_hosts(text: str) -> tuple[list[tuple[str, int]], Chroot]:
    """Parse a connect string into servers and a chroot, which may follow the last server or each of them.

    Raises:
        ConfigError: the connect string is invalid.
    """
    scheme, is_url, rest = text.partition("://")
    if is_url:
        raise ConfigError(f"{text!r} is a URL; write it without {scheme}://, like {rest or '127.0.0.1:2181'}")
    servers, slash, chroot = text.partition("/")
    if "," in chroot:
        parts = [part.partition("/") for part in text.split(",")]
        chroots = {f"{slash}{path}".rstrip("/") for _, slash, path in parts}
        if len(chroots) > 1:
            raise ConfigError(f"{text!r} has several chroots; specify only one, after the last server")
        servers, chroot = ",".join(server for server, _, _ in parts), parts[0][2]
    return parse_hosts(servers), parse_chroot(slash + chroot)


def parse_chroot(path: str) -> Chroot:
    """Parse a chroot; raise ``ConfigError`` if it is not a valid path."""
    whole = path.rstrip("/")
    if whole and (not whole.startswith("/") or "//" in whole):
        raise ConfigError(f"{path!r} is not a valid chroot; expected a value like /app")
    return Chroot(whole)


def parse_hosts(hosts: str) -> list[tuple[str, int]]:
    """Parse the servers of a connect string that has no chroot.

    Raises:
        ConfigError: an address is invalid.
    """
    servers = []
    for server in hosts.split(","):
        host, colon, port = server.strip().rpartition(":")
        if not colon or port.endswith("]"):
            host, port = server.strip(), str(CLIENT_PORT)
        bracketed = host.startswith("[") and host.endswith("]")
        if not host or "/" in server or (":" in host and not bracketed) or not _is_port(port):
            raise ConfigError(
                f"{server.strip()!r} in {hosts!r} is not a server address; expected a value like 127.0.0.1:2181"
            )
        servers.append((host[1:-1] if bracketed else host, int(port)))
    return servers


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and 0 < int(text) <= PORT_MAX


def listed(config: str) -> list[tuple[str, int]]:
    """Return the members' client addresses from ``/zookeeper/config``, skipping members without one."""
    found = []
    for line in config.splitlines():
        member, *clients = line.partition("=")[2].split(";")
        client = _ADDRESS.fullmatch(clients[0]) if clients and line.startswith("server.") else None
        if client is None:
            continue
        host = (client[1] or "").strip("[]")
        if host in _WILDCARD_HOSTS:  # A wildcard: use the host of the quorum address.
            peers = _ADDRESS.match(member)
            host = ((peers and peers[1]) or "").strip("[]")
        if host:
            found.append((host, int(client[2])))
    return found
