"""Server addresses from a connect string or from the ensemble's configuration (``ConnectStringParser``)."""

import re
import secrets
import ssl
from collections.abc import Callable, Hashable, Iterable
from contextlib import nullcontext
from functools import cached_property
from ipaddress import ip_address
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

import anyio
import msgspec
from anyio.abc import ByteStream
from anyio.streams.tls import TLSStream

from trioquorum.client.chroot import Chroot
from trioquorum.client.connecting.host_addresses import REFRESH_AGE_S, FallbackGuard, HostAddresses
from trioquorum.client.tasks import task_group
from trioquorum.errors import ConfigError

T = TypeVar("T")

CLIENT_PORT: Final = 2181
PORT_MAX: Final = 0xFFFF
NEXT_ADDRESS_DELAY_S: Final = 0.25  # before a host's next address is tried in parallel
FIRST_REFRESH_S: Final = 1.0  # so that a short-lived client resolves only the server that it uses

_ADDRESS: Final = re.compile(r"(?:tcp://)?(?:(\[[^]]*\]|[^:|]*):)?(\d+)")
_WILDCARD_HOSTS: Final = frozenset(("", "0.0.0.0", "::", "0:0:0:0:0:0:0:0"))

_FALLBACK_GUARDS: Final[WeakKeyDictionary[ByteStream, FallbackGuard]] = WeakKeyDictionary()


class Server(msgspec.Struct, frozen=True, dict=True):
    """The client address of a server; calling it opens a connection."""

    host: str
    port: int
    tls: ssl.SSLContext | None = None
    turn: int | None = None
    """The server's position among the addresses of ``host``, if it comes from ``split``."""
    pinned: tuple[str, ...] = ()
    """The IP addresses to use instead of resolving ``host``. TLS still verifies ``host``."""

    async def __call__(self) -> ByteStream:
        """Open a connection. It needs a thread of AnyIO's pool only if ``tls`` is of a subclass of ``SSLContext``."""
        return await self._open(self.tls)

    async def connect_without_tls(self) -> ByteStream:
        """Open a connection that starts no TLS handshake."""
        return await self._open(None)

    async def _open(self, tls: ssl.SSLContext | None) -> ByteStream:
        self._tried.clear()
        addresses, guard = await self._resolve()
        tried = self._tried if len(addresses) > 1 and self.may_be_ensemble else {}
        streams: list[ByteStream] = []
        try:
            async with nullcontext() if guard is None else guard():
                await _connect_any(addresses, self.port, streams, tried)
                if tls is not None:
                    streams[0] = await TLSStream.wrap(streams[0], hostname=self.host, ssl_context=tls)
            if guard is not None:
                _FALLBACK_GUARDS[streams[0]] = guard
            return streams.pop(0)
        finally:
            for unused in streams:
                await anyio.aclose_forcefully(unused)  # noqa: ASYNC102 - it never waits

    async def _resolve(self) -> tuple[list[str], FallbackGuard | None]:
        if self.pinned or self.addresses is None:
            return list(self.pinned) or [str(ip_address(self.host))], None
        addresses, guard = await self.addresses.resolve()
        return addresses if self.turn is None else self.addresses.rotate(addresses, self.turn), guard

    def pin_connected_address(self) -> "Server | None":
        """Return a server for the address that has accepted the latest connection, if the host has several."""
        connected = tuple(address for address, is_connected in self._tried.items() if is_connected)
        return Server(self.host, self.port, self.tls, pinned=connected[:1]) if connected else None

    async def pin_last_addresses(self) -> "Server":
        """Return a copy of a server from ``split`` whose connections never wait for DNS."""
        assert self.addresses is not None
        assert self.turn is not None
        await self.addresses.look_up_briefly()
        return Server(self.host, self.port, self.tls, pinned=tuple(self.addresses.rotate_last(self.turn)))

    @property
    def may_be_ensemble(self) -> bool:
        """True if the host is a name whose addresses may belong to different servers."""
        return self.addresses is not None and not self.pinned and self.host.lower().rstrip(".") != "localhost"

    def split(self) -> list["Server"]:
        """Return one server for each last address of the host's preferred family, or one if no address is known.

        The servers keep the host name, for TLS, and share its lookups. Each of them starts with a different address.
        It continues with the others if TCP does not connect, because they may be further networks of one machine.
        """
        assert self.addresses is not None
        servers = [Server(self.host, self.port, self.tls, turn) for turn in range(self.addresses.count_servers())]
        for server in servers:
            vars(server)["addresses"] = self.addresses
        return servers

    def describe_attempt(self) -> str:
        """Return the server's name for a failure message, with the addresses last tried if the host has several."""
        return f"{self} ({', '.join(self._tried)})" if self._tried else str(self)

    def refresh_addresses(self) -> None:
        """Resolve the host name in the background, unless that was done recently."""
        if self.addresses is not None:
            self.addresses.refresh()

    def require_lookup(self) -> None:
        """Make connections wait for DNS until the next ``refresh_addresses``, as those for a new session must."""
        if self.addresses is not None:
            self.addresses.require_lookup()

    @cached_property
    def addresses(self) -> HostAddresses | None:
        """The addresses of the host name, or None if the host is an IP address."""
        try:
            ip_address(self.host)
        except ValueError:
            return HostAddresses(self.host)
        return None

    @cached_property
    def _tried(self) -> dict[str, bool]:
        return {}

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def unsplit(dial: T) -> T | Server:
    """Return a server equal to the one whose ``split`` has produced ``dial``. Any other dial is returned unchanged."""
    return Server(dial.host, dial.port, dial.tls) if isinstance(dial, Server) and dial.turn is not None else dial


async def keep_resolved(list_dials: Callable[[], Iterable[object]]) -> None:
    """Keep the addresses of the servers among ``list_dials()`` current, so that a failover needs no DNS server."""
    interval_s = FIRST_REFRESH_S
    while True:
        await anyio.sleep(interval_s)
        for dial in list_dials():
            if isinstance(dial, Server):
                dial.refresh_addresses()
        interval_s = min(2 * interval_s, REFRESH_AGE_S / 2)


def find_fallback_guard(stream: ByteStream) -> FallbackGuard | None:
    """Return the guard for the handshake on ``stream``, if a ``Server`` has opened it without an answer from DNS."""
    is_hashable: bool = isinstance(stream, Hashable)  # A program's own stream need not be.
    return _FALLBACK_GUARDS.get(stream) if is_hashable and stream in _FALLBACK_GUARDS else None


async def _connect_any(addresses: list[str], port: int, streams: list[ByteStream], tried: dict[str, bool]) -> None:
    """Try ``addresses`` until at least one stream has been added to ``streams``, or raise the last OSError.

    Each address is added to ``tried`` when its attempt starts, and is set to True there once it has connected.
    """
    errors: list[OSError] = []

    async def connect(address: str, failed: anyio.Event) -> None:
        try:
            streams.append(await anyio.connect_tcp(address, port))
            tried[address] = True
            tasks.cancel_scope.cancel()
        except OSError as error:
            errors.append(error)
            failed.set()

    async with task_group() as tasks:
        for address in addresses:
            tried[address] = False
            tasks.start_soon(connect, address, failed := anyio.Event())
            with anyio.move_on_after(NEXT_ADDRESS_DELAY_S):
                await failed.wait()
    if not streams:
        raise errors[-1]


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
    text = _strip_trailing_comma(text)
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
    # Stripping these characters would silently move a client that has been using such a chroot to other data.
    if any(each.isspace() or each == "\ufeff" for each in whole[1:2] + whole[-1:]):
        raise ConfigError(f"the chroot {path!r} begins or ends with white space or a byte-order mark; remove that")
    return Chroot(whole)


def parse_hosts(hosts: str) -> list[tuple[str, int]]:
    """Parse the servers of a connect string that has no chroot.

    Raises:
        ConfigError: an address is invalid.
    """
    servers = []
    for server in split_addresses(hosts):
        host, colon, port = server.rpartition(":")
        if not colon or port.endswith("]"):
            host, port = server, str(CLIENT_PORT)
        bracketed = host.startswith("[") and host.endswith("]")
        if not host or "/" in server or (":" in host and not bracketed) or not _is_port(port):
            raise ConfigError(f"{server!r} in {hosts!r} is not a server address; expected a value like 127.0.0.1:2181")
        servers.append((host[1:-1] if bracketed else host, int(port)))
    return servers


def split_addresses(hosts: str) -> list[str]:
    """Split a list of addresses at its commas. A trailing comma, and spaces around an address, are ignored.

    Raises:
        ConfigError: every address contains a space. A list with a usable address is accepted, as it can connect.
    """
    addresses = [each.strip() for each in _strip_trailing_comma(hosts).split(",")]
    if all(len(each.split()) > 1 for each in addresses):
        raise ConfigError(f"{hosts!r} is not a server address; separate several addresses with commas, not spaces")
    return addresses


def _strip_trailing_comma(text: str) -> str:
    return re.sub(r"(?<=[^,]),\s*$", "", text)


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
