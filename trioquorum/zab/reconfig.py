"""Changing the members of an ensemble while it serves (quorum-protocol §19, client-protocol §16).

A configuration says who votes, and so what a quorum is. It is changed by a transaction like any other, whose data is
the text of the next configuration and whose zxid is its version. This file has the decisions on the way there, as
functions without state, in the order in which they are needed:

=====================  ============================================================  ========================
``parse_config``       reads the text, of a file, a client or a packet               all below, and the config
``next_config``        turns a client's request into the next configuration          ``pipeline/leader.py``
``designated_leader``  who leads it once it is committed                             ``zab/leader.py``
``outcome``            whether that ends a peer's role, and whom it follows then     ``peer/members.py``
=====================  ============================================================  ========================

The count of quorums during the change is in ``zab/leader.py``; what a peer remembers of it on disk is in
``storage/epochs.py``.

Reading is strict and guesses nothing: two peers that read one text differently would count different quorums, and could
elect two leaders. Only one change may be under way, and a quorum of the new configuration must already follow the
leader, or not even this change could be committed. Addresses are compared as they are written and never resolved, so
that all peers come to the same result.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import Final, Literal

import msgspec

from trioquorum.errors import Code, ConfigError, MemberIdTooLarge, RequestFailed
from trioquorum.wire.records import ReconfigRequest
from trioquorum.zab.quorum import Member, QuorumConfig

SID_MAX: Final = 0x7FFFFFFF
"""A caller with a higher id is a guest, such as a backup."""

SMALL_SID_MAX: Final = 254
"""Earlier versions know no higher ids, and would refuse a configuration with one while they follow."""

PORT_MAX: Final = 0xFFFF
ANY_VERSION: Final = -1

_TCP: Final = "tcp"
_TLS: Final = "tls"
_CLIENT_SCHEMES: Final = (_TCP, _TLS)
_HINT: Final = "write host:2888:3888[:observer][;2181[;2281]]"

_WILDCARDS: Final = frozenset(("0.0.0.0", "::"))
_HOST: Final = r"(?:\[[0-9A-Fa-f:.%]+\]|[^\[\]:;|=,/\s]+)"
_URL: Final = r"[a-z][a-z0-9+.-]*://[^|;=,\s]+"
_TCP_SERVER: Final = re.compile(rf"(?P<host>{_HOST}):(?P<quorum>\d{{1,5}}):(?P<election>\d{{1,5}})(?::(?P<role>\w+))?")
_TCP_CLIENT: Final = re.compile(rf"(?:(?P<host>{_HOST}):)?(?P<port>\d{{1,5}})")
_URL_SERVER: Final = re.compile(rf"(?P<quorum>{_URL})\|(?P<election>{_URL}?):(?P<role>\w+)")
_URL_CLIENT: Final = re.compile(_URL)
_NUMBER: Final = re.compile(r"[0-9]{1,18}")
_VERSION: Final = re.compile(r"[0-9a-f]{1,16}")


def parse_config(text: str) -> QuorumConfig:
    """The configuration that ``QuorumConfig.text`` wrote, or a list of members in that form without a version.

    Raises:
        ConfigError: it is not that; nothing is guessed.
    """
    members: dict[int, Member] = {}
    groups: dict[int, int] = {}
    weights: dict[int, int] = {}
    version = 0
    for line in filter(None, map(str.strip, text.split("\n"))):
        key, equals, value = (part.strip() for part in line.partition("="))
        kind, _, number = key.partition(".")
        if key == "version" and _VERSION.fullmatch(value):
            version = int(value, 16)
        elif kind == "server" and equals:
            _once(members, parse_member(_number(number, line), value))
        elif kind == "group" and equals:
            for word in value.split(":"):
                sid = _number(word, line)
                if sid in groups:
                    raise ConfigError(f"server {sid} is in two groups; leave it in one")
                groups[sid] = _number(number, line)
        elif kind == "weight" and equals:
            weights[_number(number, line)] = _number(value, line)
        else:
            raise ConfigError(f"{line!r} is not a configuration line")
    for sid in sorted(groups.keys() | weights.keys()):
        if sid not in members:
            raise ConfigError(f"a group or weight names server {sid}, but there is no server.{sid}")
    grouped = [
        msgspec.structs.replace(member, group=groups.get(sid), weight=weights.get(sid, 1))
        for sid, member in members.items()
    ]
    return QuorumConfig(grouped, version)


def _once(members: dict[int, Member], member: Member) -> None:
    if member.id in members:
        raise ConfigError(f"server {member.id} is listed twice; give each its own id")
    members[member.id] = member


def _number(text: str, line: str) -> int:
    if not _NUMBER.fullmatch(text.strip()):
        raise ConfigError(f"{text!r} in {line!r} is no number")
    return int(text)


def parse_member(sid: int, value: str) -> Member:
    """What stands after ``server.N=``: ``host:quorum:election[:role][;[host:]client][;[host:]secure client]``.

    ``host:quorum:election`` may come several times, with ``|`` between: the places where one server is found. The role
    may stand at each of them.
    With one client alone after two semicolons, that is one for TLS. URLs may stand for hosts and ports.

    Raises:
        ConfigError: it is not that.
    """
    if sid > SID_MAX:
        raise ConfigError(f"server id {sid} is out of range; use 0 to {SID_MAX}")
    server, *clients = map(str.strip, value.split(";"))
    if len(clients) > len(_CLIENT_SCHEMES) or (clients and not clients[-1]):
        raise ConfigError(f"{value!r} is not a server address; {_HINT}")
    client, secure = (_client(text, scheme) for text, scheme in zip_longest(clients, _CLIENT_SCHEMES, fillvalue=""))
    places = [_TCP_SERVER.fullmatch(place) for place in server.split("|")]
    tcp = [place for place in places if place]
    roles = {place["role"].lower() for place in tcp if place["role"]}
    if len(tcp) == len(places) and len(roles) <= 1:
        quorum, election = (_places(tcp, kind) for kind in ("quorum", "election"))
        return Member(sid, quorum, election, client, _role(next(iter(roles), "participant")), secure_client=secure)
    found = _URL_SERVER.fullmatch(server)
    if found is None:
        raise ConfigError(f"{value!r} is not a server address; {_HINT}")
    return Member(sid, found["quorum"], found["election"], client, _role(found["role"]), secure_client=secure)


def _places(found: Sequence[re.Match[str]], kind: str) -> str:
    """The URL of one port at all places of a server."""
    first, *others = (_tcp(place["host"], place[kind]) for place in found)
    return "|".join([first, *(other.removeprefix(f"{_TCP}://") for other in others)])


def _client(text: str, scheme: str) -> str | None:
    """One client address, ``[host:]port`` or a URL; of TLS only by that scheme."""
    if not text:
        return None
    found = _TCP_CLIENT.fullmatch(text)
    if found is not None:
        return _tcp(found["host"] or "0.0.0.0", found["port"], scheme)
    if not _URL_CLIENT.fullmatch(text) or (text.partition(":")[0] == _TLS) != (scheme == _TLS):
        raise ConfigError(f"{text!r} is not a client address; {_HINT}")
    return text


def _tcp(host: str, port: str, scheme: str = _TCP) -> str:
    if not 0 < int(port) <= PORT_MAX:
        raise ConfigError(f"{port} is not a port; use 1 to {PORT_MAX}")
    return f"{scheme}://{host.lower()}:{int(port)}"


def _role(text: str) -> Literal["participant", "observer"]:
    if text.lower() == "participant":
        return "participant"
    if text.lower() == "observer":
        return "observer"
    raise ConfigError(f"{text!r} is not a role; write participant or observer")


# From a request to the next configuration


def like_session_ids(sids: Iterable[int]) -> tuple[int, int] | None:
    """Two servers whose session ids begin with the same byte, which is the lowest of their own ids."""
    seen: dict[int, int] = {}
    for sid in sids:
        other = seen.setdefault(sid & 0xFF, sid)
        if other != sid:
            return other, sid
    return None


def next_config(
    request: ReconfigRequest,
    zxid: int,
    committed: QuorumConfig,
    last_seen: QuorumConfig,
    synced: Collection[int],
    *,
    voters_min: int,
) -> QuorumConfig:
    """The configuration that ``request`` asks for, with ``zxid`` as its version.

    ``synced`` are the leader and the followers that keep up with it: a quorum of the new configuration must be among
    them, or it could not commit even this change. At least ``voters_min`` participants must remain.

    Raises:
        RequestFailed: in ZooKeeper's order, RECONFIGINPROGRESS, BADVERSION, BADARGUMENTS (MARSHALLINGERROR for what
            should be a number), NEWCONFIGNOQUORUM.
    """
    if last_seen.version != committed.version:
        raise RequestFailed(Code.RECONFIGINPROGRESS)
    if request.config_id not in (ANY_VERSION, last_seen.version):
        raise RequestFailed(Code.BADVERSION)
    try:
        if request.new_members is not None:
            members = list(parse_config(request.new_members.replace(",", "\n")).members.values())
            _refuse_shared(members)
        else:
            members = _changed(request, last_seen)
        config = QuorumConfig(members, zxid)
        if shared := like_session_ids(config.members):
            raise ConfigError(f"servers {shared} would give the same session ids")
    except ConfigError:
        raise RequestFailed(Code.BADARGUMENTS) from None
    if max(config.members, default=0) > SMALL_SID_MAX >= max(last_seen.members):
        raise MemberIdTooLarge
    if len(config.voters) < voters_min:
        raise RequestFailed(Code.BADARGUMENTS)
    if not config.contains_quorum(synced):
        raise RequestFailed(Code.NEWCONFIGNOQUORUM)
    return config


def _changed(request: ReconfigRequest, old: QuorumConfig) -> list[Member]:
    """``old`` without those that leave, then with those that join; one that is listed already is replaced.

    Raises:
        ConfigError: groups cannot be changed one by one, a joiner lacks an address or shares one.
        RequestFailed: MARSHALLINGERROR, an id is no number.
    """
    if old.hierarchical:
        raise ConfigError("members with groups are changed all at once, by a list of new members")
    members = dict(old.members)
    for sid in _split(request.leaving):
        members.pop(_sid(sid), None)
    for joiner in _split(request.joining):
        key, equals, value = joiner.partition("=")
        if not equals or "=" in value:
            raise ConfigError(f"{joiner!r} is not a server line")
        member = parse_member(_sid(key.rpartition(".")[2]), value.strip())
        if member.client is None and member.secure_client is None:
            raise ConfigError(f"server {member.id} has no client address")
        members[member.id] = member
        _refuse_shared(members.values())
    return list(members.values())


def _split(text: str | None) -> list[str]:
    return [word for word in map(str.strip, (text or "").split(",")) if word]


def _sid(text: str) -> int:
    if not _NUMBER.fullmatch(text.strip()):
        raise RequestFailed(Code.MARSHALLINGERROR)
    return int(text)


def _refuse_shared(members: Iterable[Member]) -> None:
    """No two listeners of an ensemble have one address; a wildcard or loopback stands for one of each machine."""
    used: set[tuple[str, str, str]] = set()
    for member in members:
        machine = _hosts_of(member.quorum)[0]
        for address in (member.quorum, member.election, member.client, member.secure_client):
            scheme, _, places = (address or "").partition("://")
            for place, host in zip(places.split("|"), _hosts_of(address or ""), strict=True):
                if not place or host in _WILDCARDS:
                    continue
                key = (scheme, place, machine if is_loopback(host) and not is_loopback(machine) else "")
                if key in used:
                    raise ConfigError(f"{address} is used twice; give each its own port")
                used.add(key)


def is_loopback(host: str) -> bool:
    """Whether every machine takes ``host`` for itself; names are not looked up."""
    return host in ("localhost", "::1") or (host.startswith("127.") and host.replace(".", "").isdecimal())


def _hosts_of(address: str) -> list[str]:
    return [place.rpartition(":")[0].strip("[]") for place in address.partition("://")[2].split("|")]


# From an activated configuration to what a peer does


def designated_leader(my_id: int, old: QuorumConfig, new: QuorumConfig, acked: Mapping[int, int], zxid: int) -> int:
    """The leader of ``new``, proposed at ``zxid`` (§19.4): this one if it can stay, else the peer that has logged most.

    Addresses are compared as they are written, never resolved: a name that does not resolve yet is no other host
    (trap 35). ``acked`` is up to where each log is known to reach. Without a better one this leader is designated.
    """
    if keeps_address(my_id, old, new):
        return my_id
    able = [(acked[sid], sid) for sid in new.voters if sid != my_id and acked.get(sid, -1) >= zxid and new.weight(sid)]
    return max(able)[1] if able else my_id


def keeps_address(sid: int, old: QuorumConfig, new: QuorumConfig) -> bool:
    """Whether ``sid`` may vote and be found where it was, before and after."""
    return sid in old.voters and sid in new.voters and old.members[sid].quorum == new.members[sid].quorum


class Outcome(msgspec.Struct, frozen=True):
    """What an activation means for a peer's role: whether it ends, and whom to follow, or be, without an election."""

    ends_role: bool
    next_leader: int | None = None


def outcome(my_id: int, leader: int, old: QuorumConfig, new: QuorumConfig, designated: int | None) -> Outcome:
    """What it means for ``my_id``, which follows ``leader``, that ``new`` takes the place of ``old`` (§19.6).

    A peer that is not listed any more stays what it was unless it was an observer: it follows without a vote. Without a
    ``designated`` leader (the activation came with the end of a synchronisation) an election decides.
    """
    if new.version <= old.version or old == new:
        return Outcome(ends_role=False)
    role_changes = (my_id in old.observers) != (my_id in new.observers)
    if designated is None:
        return Outcome(role_changes or not keeps_address(leader, old, new))
    if role_changes or designated != leader:
        return Outcome(ends_role=True, next_leader=designated)
    return Outcome(ends_role=False)
