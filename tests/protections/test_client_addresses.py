"""Every protection, at a client address of every scheme, for every way of starting a server.

Each cell is enforced, refused at startup, or not applicable. The settings, the schemes and the entry points come from
the code, so that a new one fails here until it is covered.
"""

import json
import logging
import os
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from functools import partial
from importlib.metadata import entry_points
from itertools import product

import anyio
import pytest
import trio
from anyio.streams.tls import TLSStream

import trioquorum
from tests.kit.certificates import Authority
from tests.kit.launcher import WITHIN_S, Server, free_ports, serve_command, wait_until
from tests.kit.raw_clients import connect_frame
from tests.kit.samples import sample
from trioquorum.client import connect
from trioquorum.config import Settings, load_peers_toml
from trioquorum.config.peers_toml import TABLES
from trioquorum.config.settings import UNRESTRICTED_WORDS
from trioquorum.errors import ConfigError, RequestFailed
from trioquorum.server.client_port.client_ports import _SOCKETS
from trioquorum.system.platforms.files import permission_bits
from trioquorum.testing.network import LinkStream
from trioquorum.transport import ENTRY_POINT_GROUP, Address, Transports
from trioquorum_transports.websocket import WebSocketTransport

pytestmark = pytest.mark.realtime

LOGIN = ("app", "a-password")
FRAME_BYTES_MAX = 1 << 20


def to_toml(value):
    if isinstance(value, dict):
        return f"{{{', '.join(f'{key} = {to_toml(each)}' for key, each in value.items())}}}"
    return f"[{', '.join(map(to_toml, value))}]" if isinstance(value, list) else json.dumps(value)


class Cell:
    """A server's settings and address, and clients of it. An entry point adds ``log`` and ``run``."""

    def __init__(self, folder, scheme):
        self.folder, self.data, self.scheme = folder, folder / "new" / "data", scheme
        self.port, *self.peer_ports = free_ports(3)
        self.address = f"{scheme}://127.0.0.1:{self.port}"
        self.ca = Authority(folder)
        self.keys = {"key_file": str(self.ca.issue("server.pem")), "trust_file": str(self.ca.file)}
        self.certificate = self.ca.issue("client.pem")
        needed = {"tls": {"tls": self.keys}, "wss": {"peer_tls": self.keys}}
        self.settings = {"log_preallocate_bytes": 0} | needed.get(scheme, {})

    def write_peers_toml(self, settings, address):
        quorum, election = (f"tcp://127.0.0.1:{port}" for port in self.peer_ports)
        key = "secure_client" if address.startswith("tls") else "client"
        tables = {name: value for name, value in settings.items() if name in TABLES}
        tables["ensemble"] = {name: value for name, value in settings.items() if name not in TABLES}
        tables["peer"] = [{"id": 1, "quorum": quorum, "election": election, key: address}]
        (self.folder / "peers.toml").write_text("".join(f"{name} = {to_toml(it)}\n" for name, it in tables.items()))
        return self.folder / "peers.toml"

    async def dial(self, *, tls=True, certificate=True):
        context = self.ca.client(self.certificate if certificate else None)
        if self.scheme not in _SOCKETS:
            transport = Transports(wss=WebSocketTransport(client_tls=context))[self.scheme]
            return LinkStream(await transport.connect(Address.parse(self.address), frame_bytes_max=FRAME_BYTES_MAX))
        stream = await anyio.connect_tcp("127.0.0.1", self.port)
        if self.scheme != "tls" or not tls:
            return stream
        async with AsyncExitStack() as on_failure:  # A server that is still starting can abort the handshake.
            on_failure.push_async_callback(anyio.aclose_forcefully, stream)
            secure = await TLSStream.wrap(stream, hostname="127.0.0.1", ssl_context=context, standard_compatible=False)
            on_failure.pop_all()
        return secure

    async def send(self, data, **options):
        """Return the reply to a word, or the start of that to a frame; nothing if the server closes the connection."""
        reply = b""
        with suppress(OSError, anyio.EndOfStream, anyio.BrokenResourceError):
            async with aclosing(await self.dial(**options)) as stream:
                await stream.send(data)
                while data.isalpha() or not reply:
                    reply += await stream.receive()
        return reply

    async def write(self, path, sasl=None):
        async with connect(self.dial, sasl=sasl, connect_timeout_ms=int(WITHIN_S * 1000)) as client:
            await client.create(path, b"value")


# Protections: the settings that turn each on, and its check.


async def check_logins(cell):
    await cell.write("/allowed", LOGIN)
    with pytest.raises(RequestFailed, match=r"(?i)auth"):
        await cell.write("/refused")


async def check_tls(cell):
    await cell.write("/allowed")
    assert await cell.send(connect_frame())
    assert not await cell.send(connect_frame(), certificate=False)
    assert not (await cell.send(connect_frame(), tls=False)).startswith(b"\0")  # A TLS alert is no session.


async def check_audit(cell):
    await cell.write("/audited")
    records = await trio.to_thread.run_sync(
        wait_until, "a record", lambda: [line for line in cell.log().splitlines() if "znode=/audited" in line]
    )
    assert len(records) == 1
    assert ("ip=127.0.0.1" in records[0]) == (cell.scheme != "memory")
    assert "://" not in records[0]


async def check_words(cell):
    await cell.write("/serving")
    assert await cell.send(b"ruok") == b"imok"
    assert b"queued=" not in await cell.send(b"stat")  # Clients are named only where cons is allowed.
    assert await cell.send(b"dump") in (b"", b"dump is not executed because it is not in the whitelist.\n")


async def check_files(cell):
    if (cell.entry, cell.scheme) != ("trioquorum serve", "memory"):
        await cell.write("/stored")
    files = [cell.data.parent, *cell.data.parent.rglob("*")]
    assert any(each.name.startswith("snapshot.") for each in files)
    assert [each for each in files if permission_bits(each) & 0o077] == []


PROTECTIONS = {
    "auth": (lambda _: {"required_schemes": ["sasl"], "sasl_users": dict([LOGIN])}, check_logins),
    "tls": (lambda cell: cell.keys, check_tls),
    "audit_enabled": (lambda _: True, check_audit),
    "four_letter_words": (lambda _: sorted(UNRESTRICTED_WORDS), check_words),
    "file permissions": (None, check_files),
}
OTHER_SETTINGS = {
    "covered by test_peer_addresses.py": "peer_tls peer_sasl",
    "enforced per request, after the client address is out of the picture": """
        super_digest acls_checked_early quotas_enforced reconfig_enabled limits throttles""",
    "no protection": """
        tick_time_ms init_limit_ticks sync_limit_ticks min_session_timeout_ms max_session_timeout_ms leader_serves
        keep_connections founding_wait_ms
        trust_peer_network
        quorum_listen_on_all_ips local_sessions local_sessions_upgrading client_listen_backlog client_keep_alive
        client_processes read_only_enabled force_sync slow_flush_ms log_preallocate_bytes disk_reserve_bytes
        snapshot_log_bytes snapshot_size_factor snapshot_compression tree_digests trust_empty_data
        trust_missing_snapshot purge_enabled history_hours history_bytes_max extended_types_enabled
        emulate_353_ttl_nodes container_check_interval_ms container_deletions_per_minute_max container_unused_ms_max
        voters_min election_settle_ms election_resend_ms_min election_resend_ms_max connect_timeout_ms
        learner_connect_tries learner_connect_retry_ms learner_connect_limit_ticks observer_reconnect_delay_ms
        leader_max_wait_for_epoch_ms oracle_path observer_election_delay_ms snapshot_syncs_max diff_syncs_max
        force_snapshot_sync""",
}


# Entry points. All of them log only warnings.


@asynccontextmanager
async def start_command(cell):
    process, file = Server(cell.folder / "log", cell.port), cell.write_peers_toml(cell.settings, cell.address)
    process.launch(serve_command("--id", 1, "--peers", file, "--data-dir", cell.data, "--log-level", "warning"))
    cell.log = process.output
    try:
        started = cell.data / "version-2" / "currentEpoch"
        await trio.to_thread.run_sync(wait_until, "it starts", lambda: process.check_alive() or started.exists())
        yield
    finally:
        process.kill()


@asynccontextmanager
async def start_serve(cell):
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(trioquorum.serve, cell.data, cell.address, settings=cell.settings))
        yield
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def start_server(cell, *, loaded=False):
    source = load_peers_toml(cell.write_peers_toml({}, "tcp://127.0.0.1:0"), 1, cell.data) if loaded else cell.data
    # A TLS port needs no scheme: the setting implies it.
    async with trioquorum.Server(source, cell.address.removeprefix("tls://"), settings=cell.settings) as server:
        if cell.scheme == "memory":  # Its links belong to one Trio run.
            cell.run = partial(trio.to_thread.run_sync, server._thread.run)
        yield


@asynccontextmanager
async def start_cluster(cell):
    me = cell.address.removeprefix("tcp://")
    secret = "a-secret" if "auth" in cell.settings else None
    async with trioquorum.cluster(me, [me], cell.data, secret=secret, settings=cell.settings) as client:
        await client.retry(client.sync)
        yield


ENTRY_POINTS = {
    "trioquorum serve": start_command,
    "serve": start_serve,
    "Server": start_server,
    "Server with a file": partial(start_server, loaded=True),
    "cluster": start_cluster,
}
SCHEMES = sorted(_SOCKETS | entry_points(group=ENTRY_POINT_GROUP).names)


def is_refused(protection, entry, scheme):
    return entry == "cluster" and (scheme != "tcp" or protection == "tls")


def is_exempt(protection, entry, scheme):
    """TLS settings apply only to ``tls://``, and no client can reach a ``memory://`` address of another process."""
    if protection == "tls" and scheme != "tls":
        return True
    return (entry, scheme) == ("trioquorum serve", "memory") and protection != "file permissions"


@pytest.fixture
def cell(scheme, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("trioquorum.embedding.instance.TIME_UNIT_S_MAX", 0.3)
    caplog.set_level(logging.WARNING, "trioquorum")
    caplog.handler.setLevel(logging.NOTSET)
    made = Cell(tmp_path, scheme)
    made.log, made.run = lambda: caplog.text, lambda check: check()
    before = os.umask(0)
    yield made
    os.umask(before)


@pytest.mark.completeness
def test_every_setting_and_entry_point_is_covered():
    classified = [*PROTECTIONS, *" ".join(OTHER_SETTINGS.values()).split()]
    existing = [*Settings.__struct_fields__, *TABLES, "file permissions"]
    missing = sorted(set(existing) - set(classified))
    assert not missing, f"list {missing} in PROTECTIONS if it protects a client address, or else in OTHER_SETTINGS"
    assert sorted(classified) == sorted(existing), "PROTECTIONS and OTHER_SETTINGS list an unknown or repeated name"
    assert {name for name in trioquorum.__all__ if callable(getattr(trioquorum, name))} <= ENTRY_POINTS.keys()


CELLS = list(product(PROTECTIONS, ENTRY_POINTS, SCHEMES))
IN_CI = [
    ("auth", "Server with a file", "tcp"),
    ("auth", "cluster", "tcp"),
    ("tls", "Server", "tls"),
    ("tls", "Server", "tcp"),
    ("tls", "cluster", "tcp"),
    ("audit_enabled", "trioquorum serve", "wss"),
    ("audit_enabled", "serve", "ws"),
    ("four_letter_words", "serve", "memory"),
    ("four_letter_words", "Server with a file", "tcp+ws"),
    ("file permissions", "cluster", "tcp"),
    ("file permissions", "trioquorum serve", "tcp"),
]


@pytest.mark.parametrize(("protection", "entry", "scheme"), sample(CELLS, long=IN_CI))
async def test_protection_is_enforced_refused_or_exempt(protection, entry, scheme, cell):
    value, check = PROTECTIONS[protection]
    cell.entry, cell.settings = entry, cell.settings | ({protection: value(cell)} if value else {})
    if is_refused(protection, entry, scheme):
        with pytest.raises(ConfigError):
            async with ENTRY_POINTS[entry](cell):
                pytest.fail("it started")
        return
    async with ENTRY_POINTS[entry](cell):
        if not is_exempt(protection, entry, scheme):
            await cell.run(partial(check, cell))
        elif protection == "tls":
            assert "a TLS key is configured, but no client port uses it" in cell.log()
