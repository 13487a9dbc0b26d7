"""What ZooKeeper's admin server answers at ``/commands``, as JSON.

The list of words that the peer allows its clients holds here too.
"""

import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, ParamSpec, Self, TypeVar
from urllib.parse import parse_qs

import msgspec
import trio

from trioquorum.admin.http import Answer, Head, json_answer
from trioquorum.admin.port import Respond
from trioquorum.admin.settings import AdminLimits
from trioquorum.admin.state import PeerState
from trioquorum.config import ServerConfig
from trioquorum.errors import DiskFailed, NotHandedOver, NotRestored, StorageError
from trioquorum.metrics import flat
from trioquorum.peer.context import Surroundings
from trioquorum.pipeline.auth import Authentication, AuthRefused
from trioquorum.server.admission import ClientSide
from trioquorum.server.words import NOT_SERVING, answer, names_clients, refusal
from trioquorum.storage.database import Database
from trioquorum.storage.disk import Disk
from trioquorum.storage.snapshots import SNAPSHOT, sorted_by_zxid
from trioquorum.transport import Address
from trioquorum.tree.acl import Identity, allowed
from trioquorum.wire.records import Perm
from trioquorum.wire.zxid import counter_of, epoch_of
from trioquorum.zab.quorum import Member

# Answers about the ensemble and this peer's part in it, with the field names of ZooKeeper's admin server.

LEADING: Final = "leading"


def _place(address: str | None) -> str:
    return "" if address is None else address.partition("://")[2]


def leader(state: PeerState, config: ServerConfig) -> dict[str, object]:
    """The peer that leads."""
    del config
    found = next((member for member in state.member_infos() if member.id == state.leader), None)
    told = {"is_leader": state.role == LEADING, "leader_id": state.leader}
    return told | ({} if found is None else {"leader_ip": Address.parse(found.quorum).host})


def observers(state: PeerState, config: ServerConfig) -> dict[str, object]:
    """The observers that this peer feeds."""
    del config
    fed = [learner for learner in state.learners() if learner.observer]
    return {"synced_observers": sum(learner.synced for learner in fed), "observers": [{"sid": it.id} for it in fed]}


def reset_observers(state: PeerState, config: ServerConfig) -> dict[str, object]:
    """Of each observer ``observers`` shows its id alone, so there is no count to reset."""
    del state, config
    return {}


def voting_view(state: PeerState, config: ServerConfig) -> dict[str, object]:
    """The members that vote."""
    members = state.configuration().members.values()
    voters = {str(member.id): _member(member) for member in members if member.role == "participant"}
    del config
    return {"current_config": voters}


def _member(member: Member) -> dict[str, object]:
    return {
        "server_addresses": [_place(member.quorum)],
        "election_addresses": [_place(member.election)],
        "client_address": _place(member.client),
        "learner_type": member.role,
    }


def zab_state(state: PeerState, config: ServerConfig) -> dict[str, object]:
    """This peer in the protocol."""
    configuration = state.configuration()
    me = configuration.members.get(config.my_id)
    told: dict[str, object] = {
        "myid": config.my_id,
        "is_leader": state.role == LEADING,
        "voting": config.my_id in configuration.voters,
        "last_zxid": f"{state.zxid:#x}",
        "zab_epoch": epoch_of(state.zxid),
        "zab_counter": counter_of(state.zxid),
        "zabstate": state.phase or state.role,
    }
    if me is not None:
        told |= {"quorum_address": {"one": _place(me.quorum)}, "election_address": {"one": _place(me.election)}}
        told["client_address"] = _place(me.client)
    return told


def last_snapshot(state: PeerState, config: ServerConfig) -> dict[str, object]:
    """The newest snapshot that is whole, and when it was taken, in seconds since 1970."""
    del config
    zxid, wall_ms = state.last_snapshot
    return {"zxid": f"{zxid:x}", "timestamp": wall_ms // 1000}


def initial_configuration(state: PeerState, config: ServerConfig) -> dict[str, object]:
    """The members as the file has them, whatever was changed since."""
    del state
    return {"initial_configuration": config.quorum_config().text() if config.peers else None}


def system_properties(state: PeerState, config: ServerConfig) -> dict[str, object]:
    """The settings in effect by their names in peers.toml; secrets are left out."""
    del state
    hidden = {"peers", "auth", "tls", "super_digest", "limits", "throttles"}
    settings = {name: each for name, each in msgspec.structs.asdict(config).items() if name not in hidden}
    limits = msgspec.structs.asdict(config.limits) | msgspec.structs.asdict(config.throttles)
    told = {name: sorted(each) if isinstance(each, frozenset) else each for name, each in (settings | limits).items()}
    return {name: each if isinstance(each, int | float) else str(each) for name, each in sorted(told.items())}


ABOUT: Final[Mapping[str, Callable[[PeerState, ServerConfig], dict[str, object]]]] = {
    "leader": leader,
    "observers": observers,
    "observer_connection_stat_reset": reset_observers,
    "voting_view": voting_view,
    "zabstate": zab_state,
    "last_snapshot": last_snapshot,
    "initial_configuration": initial_configuration,
    "system_properties": system_properties,
}


# Answers of four-letter words as the fields that ZooKeeper's admin server has for the same command. Pure.
#
# Every function takes the text of one word and gives the fields of one JSON object, as far as the text has them.

_CONNECTION: Final = re.compile(r" /(?P<address>\S+)\[(?P<ready>\d)\]\((?P<pairs>[^)]*)\)")
_CONNECTION_FIELDS: Final = {
    "queued": "outstanding_requests",
    "recved": "packets_received",
    "sent": "packets_sent",
    "sid": "session_id",
    "lop": "last_operation",
    "est": "established",
    "to": "session_timeout",
    "lcxid": "last_cxid",
    "lzxid": "last_zxid",
    "lresp": "last_response_time",
    "llat": "last_latency",
    "minlat": "min_latency",
    "avglat": "avg_latency",
    "maxlat": "max_latency",
}
_EXPIRY: Final = re.compile(r"\d+ expire at \w{3} (.*) UTC (\d+):")
_SESSION: Final = re.compile(r"\t?(0x[0-9a-f]+):?")
_SUMMARY: Final = re.compile(r"(\d+) connections watching (\d+) paths\nTotal watches:(\d+)")
_SERVER_STATS: Final = frozenset(
    (
        *("packets_sent", "packets_received", "server_state", "outstanding_requests", "uptime"),
        *("min_latency", "avg_latency", "max_latency", "fsync_threshold_exceed_count"),
    )
)
_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?")
_WORD_START: Final = re.compile(r"(?<=[a-z])(?=[A-Z])")


def value(text: str) -> object:
    """A number where the text is one; what begins with a zero is none."""
    if not _NUMBER.fullmatch(text) or re.match(r"-?0\d", text):
        return text
    return float(text) if "." in text else int(text)


def number(text: str) -> int:
    """A decimal number, or one in hex of which Java would say that it is signed."""
    found = int(text, 0)
    return found - (1 << 64) if found >> 63 else found


def nothing(said: str) -> dict[str, object]:
    """For a word whose answer has no fields."""
    del said
    return {}


def configuration(said: str) -> dict[str, object]:
    """``conf``; the members are lines, as in a dynamic configuration file."""
    settings, _, members = said.partition("membership: \n")
    pairs = (line.split("=", 1) for line in settings.splitlines() if "=" in line)
    found = {_WORD_START.sub("_", name).lower(): value(text) for name, text in pairs}
    return found | ({"membership": members.splitlines()} if members else {})


def environment(said: str) -> dict[str, object]:
    """``envi``."""
    return {name: text for name, equals, text in (line.partition("=") for line in said.splitlines()) if equals}


def directories(said: str) -> dict[str, object]:
    """``dirs``."""
    lines = (line.partition(": ") for line in said.splitlines())
    return {name: value(text) for name, colon, text in lines if colon}


def read_only(said: str) -> dict[str, object]:
    """``isro``."""
    return {"read_only": said.strip() == "ro"}


def trace_mask(said: str) -> dict[str, object]:
    """``gtmk``, ``stmk``."""
    return {"tracemask": int(said)}


def digests(said: str) -> dict[str, object]:
    """``hash``."""
    pairs = (line.split(": ") for line in said.splitlines())
    return {"digests": [{"zxid": int(zxid, 16), "digest": int(digest)} for zxid, digest in pairs]}


def connections(said: str) -> dict[str, object]:
    """``cons``, and the connections in ``stat``."""
    return {"connections": list(_connections(said)), "secure_connections": []}


def _connections(said: str) -> Iterator[dict[str, object]]:
    for found in _CONNECTION.finditer(said):
        told: dict[str, object] = {"remote_socket_address": found["address"], "interest_ops": int(found["ready"])}
        for pair in found["pairs"].split(","):
            name, _, text = pair.partition("=")
            if name in _CONNECTION_FIELDS:
                told[_CONNECTION_FIELDS[name]] = number(text) if text.startswith("0x") else value(text)
        if "session_id" in told:
            told.setdefault("last_cxid", -1)
        yield told


def dump(said: str) -> dict[str, object]:
    """``dump``. Times are milliseconds since 1970; a follower knows of no times, its leader does."""
    sessions, _, others = said.partition("ephemeral nodes dump:\n")
    expiring: dict[str, list[int]] = {}
    for line in sessions.splitlines():
        if due := _EXPIRY.fullmatch(line):
            moment = datetime.strptime(f"{due[1]} {due[2]}", "%b %d %H:%M:%S %Y").replace(tzinfo=UTC)
            expiring[str(int(moment.timestamp() * 1000))] = []
        elif expiring and (session := _SESSION.fullmatch(line)):
            next(reversed(expiring.values())).append(number(session[1]))
    ephemerals = _under_sessions(others.partition("Connections dump:\n")[0])
    return {"expiry_time_to_session_ids": expiring, "session_id_to_ephemeral_paths": ephemerals}


def watches(said: str) -> dict[str, object]:
    """``wchc``."""
    return {"session_id_to_watched_paths": _under_sessions(said)}


def _under_sessions(said: str) -> dict[str, list[str]]:
    """Lines of sessions, and behind each its paths, indented."""
    found: dict[str, list[str]] = {}
    for line in said.splitlines():
        if line.startswith("\t"):
            next(reversed(found.values())).append(line[1:])
        elif session := _SESSION.fullmatch(line):
            found[str(number(session[1]))] = []
    return found


def watches_by_path(said: str) -> dict[str, object]:
    """``wchp``."""
    found: dict[str, list[int]] = {}
    for line in said.splitlines():
        if line.startswith("\t"):
            next(reversed(found.values())).append(number(line[1:]))
        elif line:
            found[line] = []
    return {"path_to_session_ids": found}


def watch_summary(said: str) -> dict[str, object]:
    """``wchs``."""
    found = _SUMMARY.match(said)
    names = ("num_connections", "num_paths", "num_total_watches")
    return {} if found is None else dict(zip(names, map(int, found.groups()), strict=True))


def server(numbers: dict[str, object]) -> dict[str, object]:
    """``srvr``, made from the numbers of ``mntr``."""
    stats = {name: numbers[name] for name in _SERVER_STATS if name in numbers}
    for name, said in (("last_processed_zxid", "last_zxid"), ("num_alive_client_connections", "num_alive_connections")):
        if said in numbers:
            stats[name] = numbers[said]
    told: dict[str, object] = {
        "version": numbers.get("version"),
        "read_only": numbers.get("server_state") == "read-only",
        "server_stats": stats,
        "node_count": numbers.get("znode_count"),
    }
    sizes = {f"{part}_buffer_size": numbers.get(f"{part}_proposal_size") for part in ("last", "min", "max")}
    return told | ({"proposal_stats": sizes} if None not in sizes.values() else {})


# Commands that change something: leadership, connections, snapshots.
#
# As with ZooKeeper, ``snapshot``, ``restore`` and ``shed_connections`` are for who may do everything with the root
# znode, and proves that in ``Authorization: digest user:password``. Where the port has a token that comes first, with
# a comma behind it.

READ_BYTES: Final = 256 << 10
ALL_PERCENT: Final = 100
STANDALONE: Final = "standalone"
COPIES: Final = 2
"""Of a tree that is restored, so many fit on the disk, or it is refused: a full disk would end the server."""

T = TypeVar("T")
P = ParamSpec("P")


class Failed(Exception):
    """A command that was not carried out: the status of the answer, and what it says."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


def answering(name: str, work: Callable[P, Awaitable[Answer | dict[str, Any]]]) -> Callable[P, Awaitable[Answer]]:
    """``work`` as the answer of a command: fields with ``command`` and ``error``, which a refusal has alone."""

    async def respond(*args: P.args, **kwargs: P.kwargs) -> Answer:
        await trio.lowlevel.checkpoint()
        try:
            told = await work(*args, **kwargs)
        except Failed as no:
            return json_answer({"command": name, "error": str(no)}, no.status)
        return told if isinstance(told, Answer) else json_answer({**told, "command": name, "error": None})

    return respond


class _Handover(msgspec.Struct, forbid_unknown_fields=True):
    to: int | None = None


class _Shedding(msgspec.Struct):
    percentage: int


class AdminOrders:
    """The commands that change something. ``orders`` are sent by POST."""

    def __init__(self, config: ServerConfig, around: Surroundings, state: PeerState) -> None:
        self._config = config
        self._around = around
        self._state = state
        self._auth = Authentication(config.auth, around.nonce, config.super_digest)
        self._used_at: dict[str, float] = {}
        self.orders: Mapping[str, Respond] = {
            f"/commands/{name}": answering(name, work)
            for name, work in (("handover", self._hand_over), ("shed_connections", self._shed), ("shed", self._shed))
        }
        self.snapshot = answering("snapshot", self._snapshot)
        self.restore = answering("restore", self._restore)

    # Who may

    def identities(self, head: Head) -> list[Identity]:
        """Who asks, as clients are known: by address, and by what they prove, if they want to.

        Raises:
            Failed: what they say proves nothing, or not enough for this server.
        """
        return self._check_required([*self._auth.newcomer(head.ip), *self._identities_in(head, demanded=False)])

    def identities_of(self, ip: str, logins: Sequence[str]) -> list[Identity]:
        """The same of a page, whose reader logged in by digest with these.

        Raises:
            Failed: see above.
        """
        who = self._auth.newcomer(ip)
        for login in logins:
            who += self._prove("digest", login)
        return self._check_required(who)

    def _check_required(self, who: list[Identity]) -> list[Identity]:
        if self._auth.required and not any(scheme in self._auth.required for scheme, _ in who):
            raise Failed(401, "Auth info is missing for the command: Authorization: digest user:password")
        return who

    def _identities_in(self, head: Head, *, demanded: bool = True) -> Sequence[Identity]:
        said = head.headers.get("authorization", "")
        if said.startswith("Bearer "):
            said = said.partition(",")[2].strip()
        scheme, _, proof = said.partition(" ")
        return () if not proof and not demanded else self._prove(scheme, proof)

    def _prove(self, scheme: str, proof: str) -> Sequence[Identity]:
        prove = self._auth.schemes.get(scheme.lower())
        if not proof or prove is None:
            raise Failed(401, "Auth info is missing for the command: Authorization: digest user:password")
        try:
            return prove(proof.encode(), ())
        except AuthRefused:
            raise Failed(401, "Not authenticated") from None

    def _check(self, head: Head) -> None:
        """Only who may do everything with the root.

        Raises:
            Failed: somebody else asks, or it is not known who.
        """
        who = [*self._auth.newcomer(head.ip), *self._identities_in(head)]
        tree = self._database().tree
        acl = tree.acls.get(tree.nodes["/"].acl)
        if not all(allowed(acl, 1 << bit, who) for bit in range(Perm.ALL.bit_length())):
            raise Failed(403, "Not authorized")

    def _database(self) -> Database:
        if self._state.database is None or not self._state.serving:
            raise Failed(503, NOT_SERVING.strip())
        return self._state.database

    def _served(self) -> ClientSide:
        if self._state.clients is None:
            raise Failed(503, NOT_SERVING.strip())
        return self._state.clients

    # What is done

    async def _hand_over(self, head: Head) -> dict[str, object]:
        wanted = _read(head.body or b"{}", _Handover)
        try:
            return {"leader_id": await self._around.leadership.hand_over(wanted.to)}
        except NotHandedOver as no:
            raise Failed(409, str(no)) from None

    async def _shed(self, head: Head) -> dict[str, object]:
        """Close so many of the clients' connections, whichever: they go on with their sessions at other peers."""
        await trio.lowlevel.checkpoint()
        self._check(head)
        percentage = _read(head.body, _Shedding).percentage
        if not 0 <= percentage <= ALL_PERCENT:
            raise Failed(400, "Percentage must be between 0 and 100")
        clients = [client for client in self._served().clients() if client.session and not client.closing]
        chosen = self._around.rng.sample(clients, round(len(clients) * percentage / ALL_PERCENT))
        for client in chosen:
            client.turn_away()
            await trio.lowlevel.checkpoint()
        return {"connections_shed": len(chosen), "percentage_requested": percentage}

    async def _snapshot(self, head: Head) -> Answer:
        """Take one now, and send its file unless ``streaming=false``."""
        self._check(head)
        if not self._config.admin_snapshots.enabled:
            raise Failed(503, "admin.snapshot.enabled=false forbids it")
        if self._too_often("snapshot"):
            self._served().stats.snapshots_rate_limited += 1
            raise Failed(429, self._how_often())
        try:
            await self._database().take_snapshot()
            disk = self._served().folders[0]
            zxid, name = sorted_by_zxid(await disk.list(), SNAPSHOT)[-1]
            size = await disk.size(name)
        except DiskFailed as error:
            self._served().stats.snapshot_errors += 1
            raise Failed(500, f"no snapshot could be taken: {error}") from None
        headers = (("last_zxid", f"0x{zxid:x}"), ("snapshot_size", str(size)))
        if parse_qs(head.query).get("streaming", ["true"])[0].lower() != "true":
            return json_answer({"command": "snapshot", "error": None}, headers=headers)
        return Answer(type="application/octet-stream", headers=headers, chunks=_File(disk, name, size), length=size)

    def _too_often(self, command: str) -> bool:
        """Whether it was used a moment ago; if not, it is now."""
        now = trio.current_time()
        if now < self._used_at.get(command, -math.inf) + self._config.admin_snapshots.interval_ms / 1000:
            return True
        self._used_at[command] = now
        return False

    def _how_often(self) -> str:
        return f"once every {self._config.admin_snapshots.interval_ms / 1000:g} s, says admin.rateLimiterIntervalInMS"

    async def _restore(self, head: Head, pieces: AsyncIterator[bytes]) -> dict[str, str]:
        """The snapshot that is sent takes the place of the whole ensemble's tree; for its leader.

        ZooKeeper puts it under one server alone, and has it sent to each.
        """
        self._check(head)
        stats, database = self._served().stats, self._database()
        if not self._config.admin_snapshots.restores:
            raise Failed(503, "admin.restore.enabled=false forbids it")
        if self._state.role not in (LEADING, STANDALONE):
            raise Failed(409, f"the leader restores for all; ask peer {self._state.leader}")
        if self._too_often("restore"):
            stats.restores_rate_limited += 1
            raise Failed(429, self._how_often())
        try:
            tree = await database.receive(pieces)
            if await self._served().folders[0].free_bytes() < COPIES * (head.length + tree.data_bytes):
                raise Failed(503, "there is not enough room on the disk")
            return {"last_zxid": f"0x{await self._around.leadership.restore(tree):x}"}
        except StorageError as error:
            stats.restore_errors += 1
            raise Failed(400, f"the snapshot cannot be used: {error}") from None
        except NotRestored as no:
            stats.restore_errors += 1
            raise Failed(409, str(no)) from None


class _File:
    """The content of a file that does not change, piece by piece."""

    def __init__(self, disk: Disk, name: str, size: int) -> None:
        self._disk = disk
        self._name = name
        self._starts = iter(range(0, size, READ_BYTES))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        await trio.lowlevel.checkpoint()
        for at in self._starts:
            return await self._disk.read_at(self._name, at, READ_BYTES)
        raise StopAsyncIteration


def _read(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.DecodeError as error:
        raise Failed(400, f"the request makes no sense: {error}") from None


R = TypeVar("R")
Fields = Callable[[str], dict[str, object]]

COMMANDS: Final[Mapping[str, tuple[str, Fields]]] = {
    "configuration": ("conf", configuration),
    "connection_stat_reset": ("crst", nothing),
    "connections": ("cons", connections),
    "dirs": ("dirs", directories),
    "dump": ("dump", dump),
    "environment": ("envi", environment),
    "get_trace_mask": ("gtmk", trace_mask),
    "hash": ("hash", digests),
    "is_read_only": ("isro", read_only),
    "ruok": ("ruok", nothing),
    "set_trace_mask": ("stmk", trace_mask),
    "stat_reset": ("srst", nothing),
    "watch_summary": ("wchs", watch_summary),
    "watches": ("wchc", watches),
    "watches_by_path": ("wchp", watches_by_path),
}
"""ZooKeeper's commands that one word answers."""

MEASURED: Final = ("monitor", "server_stats", "stats")
"""What numbers of the peer answer, as they do the word ``mntr``; ABOUT tells the rest."""

CHANGING: Final = frozenset(("crst", "srst", "stmk"))
"""A foreign page can have its reader's browser ask them, as if for a picture, and need not see the answer."""

DOES: Final = ("handover", "history", "restore", "shed_connections", "snapshot", "top", "tree")
"""Commands of ``AdminOrders``, ``admin.history`` and ``admin.top``."""

ALIASES: Final = {word: name for name, (word, _) in COMMANDS.items()} | {
    "conf": "configuration",
    "config": "configuration",
    "env": "environment",
    "mntr": "monitor",
    "srvr": "server_stats",
    "stat": "stats",
    "lead": "leader",
    "obsr": "observers",
    "orst": "observer_connection_stat_reset",
    "lsnp": "last_snapshot",
    "icfg": "initial_configuration",
    "sysp": "system_properties",
}

STARTING: Final = "starting"
SOON_S: Final = 0.01
NOT_ALLOWED: Final = "is not executed because it is not in the whitelist"


class Commands:
    """Asks the peer."""

    def __init__(self, limits: AdminLimits, state: PeerState, config: ServerConfig) -> None:
        self._limits = limits
        self._state = state
        self._config = config
        self._one_thread = trio.CapacityLimiter(1)

    async def _in_thread(self, work: Callable[[T], R], said: T) -> R:
        """Beside the event loop: what there is to tell of ten thousand clients would hold it for a second."""
        return await trio.to_thread.run_sync(work, said, limiter=self._one_thread)

    async def command(self, head: Head) -> Answer:
        """``/commands/NAME``, and the list of all of them.

        As ZooKeeper's, an answer always has ``command`` and ``error``. ZooKeeper's status is 200 whatever the error is,
        so its users read ``error``; ours could go by the status from the beginning, which says it as well.
        """
        asked = head.path.removeprefix("/commands").removeprefix("/")
        await trio.lowlevel.checkpoint()
        if not asked:
            return json_answer({"commands": sorted({*COMMANDS, *ABOUT, *MEASURED, "tasks", *DOES})})
        name = ALIASES.get(asked, asked)
        try:
            told: dict[str, object] = {**await self._fields(name, head), "command": name, "error": None}
        except Failed as error:
            return json_answer({"command": name, "error": str(error)}, error.status)
        return await self._in_thread(json_answer, told)

    async def _fields(self, name: str, head: Head) -> dict[str, object]:
        """The fields of the answer.

        Raises:
            Failed: there is no such command, or the peer says why it does not answer.
        """
        await trio.lowlevel.checkpoint()
        if name in ABOUT:
            return ABOUT[name](self._state, self._config)
        if name in MEASURED:
            self._check("mntr", head)
            if (await self._wait_clients()).service is None:
                raise Failed(503, NOT_SERVING.strip())
            numbers = flat(await self._state.numbers())
            if name == "monitor":
                return numbers
            if name == "server_stats":
                return server(numbers)
            listed = names_clients(self._config, head.ip)
            return server(numbers) | await self._in_thread(connections, await self._ask_word("stat") if listed else "")
        if name not in COMMANDS:
            raise Failed(404, f"Unknown command: {name}")
        word, fields = COMMANDS[name]
        if word in CHANGING and head.headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):
            raise Failed(403, "pages of other origins may not ask for that")
        self._check(word, head)
        return await self._in_thread(
            fields, await self._ask_word(word, _mask(head) if name == "set_trace_mask" else b"")
        )

    def _check(self, word: str, head: Head) -> None:
        if refused := refusal(self._config, word, head.ip):
            raise Failed(503, refused.strip())

    async def _wait_clients(self) -> ClientSide:
        """Whom to ask. At its start, and when a role begins, its service is there a moment later.

        Raises:
            Failed: nobody is there.
        """
        state = self._state
        await trio.lowlevel.checkpoint()
        if state.clients is None:
            raise Failed(503, NOT_SERVING.strip())
        give_up_at = trio.current_time() + self._limits.words_s
        while state.clients.service is None and (state.serving or state.role == STARTING):
            if trio.current_time() >= give_up_at:
                break
            await trio.sleep(SOON_S)
        return state.clients

    async def _ask_word(self, word: str, mask: bytes = b"") -> str:
        """The peer's answer to a four-letter word.

        Raises:
            Failed: it does not answer, or says too much.
        """
        clients = await self._wait_clients()
        pieces, size = [], 0
        for piece in answer(clients, word, clients.service, mask=mask):
            pieces.append(piece)
            size += len(piece)
            if size > self._limits.words_bytes_max:
                raise Failed(503, "the answer is too large")
            await trio.lowlevel.checkpoint()
        said = "".join(pieces)
        if NOT_ALLOWED in said or said.startswith(NOT_SERVING):
            raise Failed(503, said.strip())
        return said


def _mask(head: Head) -> bytes:
    """The number that ``set_trace_mask`` was given.

    Raises:
        Failed: there is none.
    """
    said = parse_qs(head.query).get("traceMask", [""])[-1]
    try:
        return int(said).to_bytes(8, "big", signed=True)
    except (ValueError, OverflowError):
        raise Failed(400, f"set_trace_mask wants ?traceMask= and a number of 64 bits, not {said!r}") from None
