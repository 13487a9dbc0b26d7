"""The admin commands that modify state: ``handover``, ``shed_connections``, ``snapshot`` and ``restore``.

The last three need a privileged user (see ``admin/identities.py``), and are recorded in the audit log. Anybody can
become privileged while ``/`` has its default ACL, so ``snapshot`` and ``restore`` also apply the ACL of every znode.
"""

import gc
import json
import math
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Concatenate, Final, ParamSpec, TypeVar
from urllib.parse import parse_qsl

import msgspec
import trio

from trioquorum.config import ServerConfig
from trioquorum.errors import NotHandedOver, NotRestored, StorageError
from trioquorum.events import LogRateLimiter
from trioquorum.limits import memory_reserve
from trioquorum.server.admin.downloads import Download, download_file, download_tree
from trioquorum.server.admin.http import Answer, Head, Refused, StreamedBody, json_response
from trioquorum.server.admin.identities import Authenticator
from trioquorum.server.admin.port import Respond
from trioquorum.server.admin.responses import CommandFailed, as_command
from trioquorum.server.admin.state import ObservedPeer
from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.client_port.four_letter import NOT_SERVING
from trioquorum.server.peer.environment import Surroundings, memory_usage
from trioquorum.server.pipeline.audit import Audit
from trioquorum.server.process.log import log_line
from trioquorum.server.process.memory import MemoryUsage
from trioquorum.server.storage.compression import method_from_name
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.snapshot_files import SNAPSHOT, sorted_by_zxid
from trioquorum.system.platforms.memory import release_free_memory
from trioquorum.tree.acl import READ_ACL, SUPER, AclCache, AclList, Identity, allowed
from trioquorum.tree.paths import CONFIG
from trioquorum.wire.records import Perm

READ_BYTES: Final = 256 << 10
ALL_PERCENT: Final = 100
ALL_PERMS: Final = (Perm.READ, Perm.WRITE, Perm.CREATE, Perm.DELETE, Perm.ADMIN)
ACLS_PER_CHECKPOINT: Final = 256
STANDALONE: Final = "standalone"
LEADING: Final = "leading"
COPIES: Final = 2
"""The disk must have space for this many copies of a restored tree, because a full disk would stop the server."""
BUFFER_COPIES: Final = 2
"""Parsing an item of a snapshot briefly takes this many more copies of it."""
SMALL_UPLOAD_BYTES: Final = 4 << 20
"""An upload may always grow the process by this much."""
EXCLUDED_BY_ACL: Final = (
    "a snapshot contains every znode, but the ACL of one excludes this user; make the user a superuser with "
    "super_digest (DigestAuthenticationProvider.superDigest) or sasl_super_users (superUser)"
)
NO_MEMORY: Final = (
    "there is not enough memory for the uploaded tree beside the current one, so nothing was changed; raise the "
    "server's memory limit, or stop the servers and restore a backup with `trioquorum restore`"
)
NO_MEMORY_FOR_COPY: Final = (
    "clients are writing, so a consistent snapshot needs a second copy of the tree, for which there is not enough "
    "memory; raise the server's memory limit, or run `trioquorum backup` on another machine"
)

T = TypeVar("T")
P = ParamSpec("P")


class WriteCommands:
    """The admin commands that modify state. ``post_paths`` holds the POST routes."""

    def __init__(
        self, config: ServerConfig, env: Surroundings, state: ObservedPeer, auth: Authenticator, audit: Audit | None
    ) -> None:
        self._config = config
        self._env = env
        self._state = state
        self._auth = auth
        self._audit = audit
        self._used_at: dict[str, float] = {}
        self._refusal_limiter = LogRateLimiter(trio.current_time)
        self.post_paths: Mapping[str, Respond] = {
            "/commands/handover": as_command("handover", self._hand_over),
            **{f"/commands/{name}": self._privileged(name, self._shed) for name in ("shed_connections", "shed")},
        }
        self.snapshot = self._privileged("snapshot", self._snapshot)
        self.restore = self._privileged("restore", self._restore)

    def _privileged(
        self, name: str, work: Callable[Concatenate[Head, P], Awaitable[Answer | dict[str, Any]]]
    ) -> Callable[Concatenate[Head, P], Awaitable[Answer]]:
        """Wrap ``work`` as a command that only a privileged user may run, and that is audited with its caller."""

        async def run(head: Head, /, *args: P.args, **kwargs: P.kwargs) -> Answer | dict[str, Any]:
            who: list[Identity] = []

            def record(result: str) -> None:
                if self._audit is not None:
                    self._audit.admin(name, who, head.remote, result)

            try:
                who += self._auth.identify(head)
                self._auth.check_privileged(head, who, self._read_root_acl)
                record("invoked")
                reply = await work(head, *args, **kwargs)
            except (CommandFailed, Refused) as error:
                record("unknown" if isinstance(error.__cause__, NotRestored) else "failure")
                raise
            record("success")
            return reply

        return as_command(name, run)

    def _read_root_acl(self) -> AclList:
        tree = self._database().tree
        return tree.acls.get(tree.nodes["/"].acl)

    async def _require_on_all_znodes(self, head: Head, *perms: Perm) -> None:
        """Require a superuser, or a user to whom every ACL gives ``perms``. An ACL with hashes needs ADMIN too.

        Raises:
            CommandFailed: an ACL excludes the user. This is also logged, because a script may ignore the status.
        """
        who, tree = self._auth.identify(head), self._database().tree
        # The membership's znode is read-only by default, which must not prevent every restore.
        config_acl = tree.nodes[CONFIG].acl
        ignored = config_acl if tree.acls.get(config_acl) == READ_ACL else None
        for number, acl in enumerate([] if SUPER in who else tree.acls.list_used(except_once=ignored)):
            if number % ACLS_PER_CHECKPOINT == 0:
                await trio.lowlevel.checkpoint()
            needed = (*perms, Perm.ADMIN) if any(entry.scheme == "digest" for entry in acl) else perms
            if not all(allowed(acl, perm, who) for perm in needed):
                if self._refusal_limiter.is_due(head.path):
                    log_line("warning", f"refused {head.path} from {head.remote}: {EXCLUDED_BY_ACL}")
                raise CommandFailed(403, f"Not authorized: {EXCLUDED_BY_ACL}")

    def _database(self) -> Database:
        """Return the database of a serving peer. Between roles its tree may hold uncommitted transactions."""
        if self._state.database is None or not self._state.has_service():
            raise CommandFailed(503, NOT_SERVING.strip())
        return self._state.database

    def _require_serving(self) -> ClientSide:
        if self._state.clients is None:
            raise CommandFailed(503, NOT_SERVING.strip())
        return self._state.clients

    async def _hand_over(self, head: Head) -> dict[str, object]:
        read_parameters(head)
        self._auth.require_credential(head)
        wanted = _read(head.body or b"{}", _Handover)
        try:
            return {"leader_id": await self._env.leadership.hand_over(wanted.to)}
        except NotHandedOver as error:
            raise CommandFailed(409, str(error)) from None

    async def _shed(self, head: Head) -> dict[str, object]:
        """Close a random percentage of the client connections; the clients resume their sessions on other peers."""
        read_parameters(head)
        percentage = _read(head.body, _Shedding).percentage
        if not 0 <= percentage <= ALL_PERCENT:
            raise CommandFailed(400, "Percentage must be between 0 and 100")
        clients = [client for client in self._require_serving().clients() if client.session and not client.closing]
        chosen = self._env.rng.sample(clients, round(len(clients) * percentage / ALL_PERCENT))
        for client in chosen:
            client.shed()
            await trio.lowlevel.checkpoint()
        return {"connections_shed": len(chosen), "percentage_requested": percentage}

    async def _snapshot(self, head: Head) -> Answer:
        """Take a snapshot now, and send the tree as of one transaction unless ``streaming=false``.

        Any change of this server's role fails the command, even a handover. The rate limit does not count that attempt.
        """
        streaming = read_parameters(head, "streaming").get("streaming", "true").lower()
        if streaming not in ("true", "false"):
            raise CommandFailed(400, f"streaming must be true or false, not {streaming!r}")
        if not self._config.admin_snapshots.enabled:
            raise CommandFailed(503, "admin.snapshot.enabled=false disables this command")
        database = self._database()
        first_new_acl = database.tree.acls.next_id
        if streaming == "true":
            await self._require_on_all_znodes(head, Perm.READ)
        if self._is_rate_limited("snapshot"):
            self._require_serving().stats.snapshots_rate_limited += 1
            raise CommandFailed(429, self._rate_limit_message())
        try:
            download = await self._take_snapshot(database, must_be_exact=streaming == "true")
        except StorageError as error:
            self._require_serving().stats.snapshot_errors += 1
            raise CommandFailed(500, f"cannot take a snapshot: {error}") from None
        except MemoryError:
            self._require_serving().stats.snapshot_errors += 1
            raise CommandFailed(503, NO_MEMORY_FOR_COPY) from None
        if download is None:
            self._used_at.pop("snapshot", None)
            raise CommandFailed(503, "this server's role changed while it took the snapshot; try again")
        headers = (("last_zxid", f"0x{download.zxid:x}"), ("snapshot_size", str(download.size)))
        if streaming == "false":
            return json_response({"command": "snapshot", "error": None}, headers=headers)
        await self._authorize_download(head, database.tree.acls, first_new_acl)
        return Answer(type="application/octet-stream", headers=headers, chunks=download.chunks, length=download.size)

    async def _take_snapshot(self, database: Database, *, must_be_exact: bool) -> Download | None:
        """Write a snapshot, and return it, or an exact copy of the tree if it is fuzzy. None: the role has changed."""
        zxid = await database.take_snapshot()
        disk = self._require_serving().folders[0]
        names = dict(sorted_by_zxid(await disk.list(), SNAPSHOT))
        if zxid is None or zxid not in names:  # The snapshot was discarded, or the next role has removed it.
            return None
        if not must_be_exact or (database.last_zxid == zxid and database.tree.whole):
            return await download_file(disk, names[zxid], zxid)
        tree = await self._database().copy_tree(self._guard_memory().check)
        return None if tree is None else await download_tree(tree, method_from_name(names[zxid]))

    def _guard_memory(self) -> "UploadMemoryGuard":
        return UploadMemoryGuard(partial(memory_usage, self._config, self._env, self._require_serving().worker_pids))

    async def _authorize_download(self, head: Head, acls: AclCache, first_new_acl: int) -> None:
        """Apply the ACLs again, because a fuzzy snapshot includes znodes that were created while it was written."""
        has_unknown_acl = self._database().tree.acls is not acls or acls.has_dropped_since(first_new_acl)
        try:
            await self._require_on_all_znodes(head, Perm.READ)
            if has_unknown_acl and SUPER not in self._auth.identify(head):
                raise CommandFailed(503, "an ACL existed only during the snapshot; try again, or log in as a superuser")
        except CommandFailed:
            self._used_at.pop("snapshot", None)
            raise

    def _is_rate_limited(self, command: str) -> bool:
        """Return whether ``command`` is rate-limited; if it is not, record this use."""
        now = trio.current_time()
        if now < self._used_at.get(command, -math.inf) + self._config.admin_snapshots.interval_ms / 1000:
            return True
        self._used_at[command] = now
        return False

    def _rate_limit_message(self) -> str:
        return f"once every {self._config.admin_snapshots.interval_ms / 1000:g} s, says admin.rateLimiterIntervalInMS"

    async def _restore(self, head: Head, body: StreamedBody) -> dict[str, str]:
        """Replace the tree of the whole ensemble with the uploaded snapshot. Only the leader accepts this command.

        ZooKeeper restores a single server, so there the snapshot must be sent to each.
        """
        read_parameters(head)
        stats, database = self._require_serving().stats, self._database()
        if not self._config.admin_snapshots.restores:
            raise CommandFailed(503, "admin.restore.enabled=false disables this command")
        if self._state.role not in (LEADING, STANDALONE):
            raise CommandFailed(409, f"only the leader can restore; send the request to peer {self._state.leader}")
        await self._require_on_all_znodes(head, *ALL_PERMS)
        if self._is_rate_limited("restore"):
            stats.restores_rate_limited += 1
            raise CommandFailed(429, self._rate_limit_message())
        reply = None
        try:
            reply = await self._receive_and_restore(head, body, database)
        except StorageError as error:
            raise CommandFailed(400, f"the snapshot cannot be used: {error}") from None
        except NotRestored as error:
            raise CommandFailed(409, str(error)) from error
        except MemoryError:
            raise CommandFailed(503, NO_MEMORY) from None
        finally:
            if reply is None:
                stats.restore_errors += 1
                self._used_at.pop("restore", None)  # The operator must be able to send the right file at once.
                release_free_memory()
        return reply

    async def _receive_and_restore(self, head: Head, body: StreamedBody, database: Database) -> dict[str, str]:
        tree = await database.receive(body, self._guard_memory().check)
        if await self._require_serving().folders[0].free_bytes() < COPIES * (body.size + tree.data_bytes):
            tree.clear()
            raise CommandFailed(503, "there is not enough free disk space")
        await self._require_on_all_znodes(head, *ALL_PERMS)  # An ACL may have changed during the upload.
        return {"last_zxid": f"0x{await self._env.leadership.restore(tree):x}"}


class UploadMemoryGuard:
    """Stops an upload or a download before its tree, which is built beside the current one, exhausts the memory.

    The upload may use all free memory except an eighth of the reserve, which the server needs to write the tree and to
    send it. A server that is nearly full still accepts a small snapshot, because that may be meant to relieve it.
    """

    def __init__(self, measure: Callable[[], MemoryUsage | None]) -> None:
        self._measure = measure
        self._unmeasured_bytes = 0
        self._free_bytes_min: int | None = None
        if (usage := measure()) is not None and usage.limit_bytes:
            gc.collect()  # The tree that an earlier restore replaced may still be waiting for collection.
            release_free_memory()
            self._fits(0)

    def check(self, piece_bytes: int, buffered_bytes: int) -> None:
        """Count a piece of the snapshot that is about to be parsed, and measure the memory if that is due.

        Raises:
            MemoryError: the server is about to run out of memory.
        """
        self._unmeasured_bytes += piece_bytes
        if self._unmeasured_bytes >= READ_BYTES:
            self._unmeasured_bytes = 0
            if not self._fits(BUFFER_COPIES * buffered_bytes):
                raise MemoryError

    def _fits(self, needed_bytes: int) -> bool:
        """Return whether the process may grow by ``needed_bytes``. The first measurement sets the bound."""
        usage = self._measure()
        if usage is None or not usage.limit_bytes:
            return True
        free_bytes = usage.limit_bytes - usage.used_bytes
        if self._free_bytes_min is None:
            margin = memory_reserve(usage.limit_bytes) // 8
            self._free_bytes_min = min(margin, free_bytes // 2, free_bytes - SMALL_UPLOAD_BYTES)
        return free_bytes - needed_bytes >= self._free_bytes_min


class _Handover(msgspec.Struct, forbid_unknown_fields=True):
    to: int | None = None


class _Shedding(msgspec.Struct, forbid_unknown_fields=True):
    percentage: int


def read_parameters(head: Head, *known: str) -> dict[str, str]:
    """Return the parameters in the URL of a request.

    Raises:
        CommandFailed: one is repeated, or is not among ``known``.
    """
    found: dict[str, str] = {}
    for name, value in parse_qsl(head.query, keep_blank_values=True):
        if name not in known or name in found:
            expected = f"only {', '.join(known)}, once" if known else "no URL parameters"
            raise CommandFailed(400, f"unexpected parameter {name!r} in the URL; this command takes {expected}")
        found[name] = value
    return found


def _read(body: bytes, kind: type[T]) -> T:
    try:
        request = msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CommandFailed(400, f"malformed request: {error}") from None
    keys = [key for key, _ in json.loads(body, object_pairs_hook=list)]
    if len(set(keys)) < len(keys):
        raise CommandFailed(400, "malformed request: a key occurs twice")
    return request
