"""Embeds a durable server in a program: in its Trio run, or in a separate thread."""

from collections.abc import Callable, Mapping
from functools import partial
from os import PathLike
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self
from urllib.parse import urlsplit

import anyio.to_thread
import trio
from msgspec import Struct
from msgspec.structs import asdict, replace

from trioquorum.config import STANDALONE_CLIENT, ServerConfig, check
from trioquorum.config.peers_toml import parse_tables
from trioquorum.errors import ConfigError
from trioquorum.events import Events
from trioquorum.server.peer.run import Surroundings, serve as serve_peer
from trioquorum.server.process.program_log import log_events
from trioquorum.system.introspection.green_threads import refuse_green_threads
from trioquorum.system.trio_thread import TrioThread
from trioquorum.transport import Address


class _DefaultAddress(str):
    """The type of the sentinel for an omitted ``client``. Unlike a given address, it yields to a configuration's."""

    __slots__ = ()


LOCAL: Final = _DefaultAddress(f"{STANDALONE_CLIENT.host}:{STANDALONE_CLIENT.port}")

Source = ServerConfig | str | PathLike[str]
"""The data directory of a standalone server, or a complete configuration."""


class Server:
    """Runs ``serve`` in a separate thread, for programs without Trio. Use it with ``with`` or ``async with``.

    Example::

        with Server("zookeeper-data", "127.0.0.1:0") as server:
            print("clients connect to", server.hosts)

    The arguments are those of ``trioquorum.serve``, plus the optional callback ``ended``. If the server fails, that
    callback is called with the exception, in the server's thread. The server stops at the end of the ``with`` block.
    Acknowledged writes are already on disk, so they survive even if the program is killed.
    """

    def __init__(
        self,
        source: Source,
        client: str = LOCAL,
        *,
        settings: Mapping[str, Any] | None = None,
        events: Events | None = None,
        ended: Callable[[BaseException], object] | None = None,
    ) -> None:
        self.hosts = ""
        self._serve = partial(serve, source, client, settings=settings, events=events)
        self._on_end = ended
        self._failure: BaseException | None = None
        self._thread = TrioThread[str]("trioquorum", self._ended)

    def _ended(self, failure: BaseException | None) -> None:
        self._failure = failure
        if failure is not None and self._on_end is not None:
            self._on_end(failure)

    def start(self) -> Self:
        """Start the server, and return when clients can connect to ``hosts``.

        Raises:
            Exception: any error of ``serve``.
        """
        refuse_green_threads("the embedded server")
        self.hosts = self._thread.start(self._serve)
        return self

    def stop(self) -> None:
        """Stop the server gracefully. Idempotent.

        Raises:
            Exception: the error of ``serve`` with which the server had already failed.
        """
        self._thread.stop()
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        self.stop()

    async def __aenter__(self) -> Self:
        return await anyio.to_thread.run_sync(self.start, limiter=anyio.CapacityLimiter(1))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        with anyio.CancelScope(shield=True):
            await anyio.to_thread.run_sync(self.stop, limiter=anyio.CapacityLimiter(1))


async def serve(
    source: Source,
    client: str = LOCAL,
    *,
    settings: Mapping[str, Any] | None = None,
    events: Events | None = None,
    task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a server in this Trio program until cancelled; ``task_status`` receives its ``host:port`` for clients.

    A leader that is cancelled hands over first, which delays the cancellation by four seconds at most.

    Args:
        source: The data directory of a standalone server, which is created if missing. To run a peer of an ensemble,
            pass a complete configuration from ``trioquorum.config`` instead. Its admin port opens too, but without a
            token, so other machines can read only the metrics.
        client: The address for clients, by default that of the configuration, or else ``127.0.0.1:2181``. Port 0
            selects a free port. With the setting ``tls``, an address without a scheme is a TLS port.
        settings: The keys of ``[ensemble]`` in ``peers.toml``, and its other tables as mappings. Each key overrides
            that of a complete configuration, whose other values stay, including its session timeout bounds.
        events: The receiver of log events. By default they go to the logger ``trioquorum``.

    Raises:
        ConfigError: the configuration is invalid.
        StorageError: the data directory is unusable, or a write to it failed.
        OSError: a port cannot be bound; ``filename`` holds the address.
        InvariantViolation: a safety invariant was violated, so the server stopped itself.
    """
    if not trio.lowlevel.in_trio_run():
        raise RuntimeError("trioquorum.serve runs only on Trio; in any other program, use trioquorum.Server")
    config = _configuration(source, client, settings or {})
    if events is None:
        events = Events()
        log_events(events, f"peer{config.my_id}" if config.peers else "server")

    async with trio.open_nursery() as nursery:
        addresses: list[Address] = await nursery.start(_serve_with_admin, config, events, name="peer")
        task_status.started(",".join(str(each).partition("://")[2] for each in addresses if each.scheme != "admin"))


async def _serve_with_admin(  # noqa: ASYNC128 - the peer reports the start
    config: ServerConfig, events: Events, *, task_status: trio.TaskStatus[list[Address]]
) -> None:
    """Run the peer, with the admin and metrics ports of ``config``. The admin package is imported only if needed."""
    run = partial(serve_with_handover, task_status=task_status)
    url = config.admin or (config.me and config.me.admin)
    if not url and config.metrics is None:
        return await run(config, events, Surroundings())
    from trioquorum.server.admin import server as admin, settings as admin_settings

    # ``admin_host`` restricts other machines to the metrics, where ``trioquorum serve`` would require a token.
    restricted = replace(config, admin_host=config.admin_host or urlsplit(url or "").hostname or "")
    return await admin.serve(config, events, admin_settings.build_admin_settings(restricted), run=run)


async def serve_with_handover(  # noqa: ASYNC128 - ``serve_peer`` reports the start
    config: ServerConfig,
    events: Events,
    env: Surroundings,
    *,
    task_status: trio.TaskStatus[list[Address]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a peer like ``peer.run.serve``, but if it leads when it is cancelled, hand over before stopping."""
    await trio.lowlevel.checkpoint()
    server = trio.CancelScope(shield=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(env.leadership.leave_when_cancelled, server, name="handover at shutdown")
        with server:
            await serve_peer(config, events, env, task_status=task_status)


def _configuration(source: Source, client: str, settings: Mapping[str, Any]) -> ServerConfig:
    if str(client).removeprefix(":").isdigit():
        raise ConfigError(
            f"the client address {client!r} has no host; pass '127.0.0.1:{str(client).removeprefix(':')}'"
        )
    if isinstance(source, ServerConfig):
        if isinstance(client, _DefaultAddress) and not settings:
            return source
        given = dict(settings)
        for name, keys in settings.items():
            if isinstance(table := getattr(source, name, None), Struct) and isinstance(keys, Mapping):
                given[name] = {**asdict(table), **keys}
        fields = asdict(source) | {name: value for name, value in parse_tables(given).fields().items() if name in given}
    elif (folder := Path(source)).is_file():
        raise ConfigError(f"{folder} is a file; pass a data directory, or load the file with trioquorum.config")
    else:
        fields = {"my_id": 0, "peers": (), "data_dir": folder, "data_log_dir": folder} | parse_tables(settings).fields()
    if not isinstance(client, _DefaultAddress) or not isinstance(source, ServerConfig):
        scheme = "tcp" if fields["tls"] is None or fields["tls"].port_unification else "tls"
        fields["client_addresses"] = (Address.parse(client if "://" in client else f"{scheme}://{client}"),)
    config = ServerConfig(**fields)
    # A zoo.cfg gives every peer the same observer master address, which would count as a duplicate.
    check(replace(config, peers=tuple(replace(each, observer_master=None) for each in config.peers)), "settings")
    return config
