"""Parses a server's replies to ``srvr``, ``mntr`` and ``conf`` into an ``Observation``. Any text is tolerated."""

import re
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from trioquorum.client.four_letter import read_clientless_leader, read_mntr, read_srvr
from trioquorum.errors import ConfigError
from trioquorum.server.metrics.certificates import parse_failures, parse_warnings
from trioquorum.server.metrics.refusals import parse_refusals
from trioquorum.tools.monitor.observation import NO_ADDRESS, Finding, Kind, Observation, Role
from trioquorum.tools.monitor.targets import Target
from trioquorum.wire import status_keys
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.reconfig import parse_config
from trioquorum.zab.second_leader import TWO_LEADERS


class Replies(msgspec.Struct, frozen=True, kw_only=True):
    """The raw replies of one server. A word without a reply is empty, and ``failure`` says why ``srvr`` has none."""

    srvr: str = ""
    mntr: str = ""
    conf: str = ""
    failure: Finding | None = None
    endpoints: frozenset[str] = frozenset()
    """Each IP address and port that has accepted one of the queries."""


def parse_replies(target: Target, replies: Replies) -> Observation:
    """Return the facts that the ``replies`` from ``target`` show."""
    conf, numbers = replies.conf, read_mntr(replies.mntr)
    state = _parse_state(target, replies, numbers)
    my_id, config = _parse_membership(conf)
    if target.id is None or my_id in (None, target.id):
        warnings = _find_values(conf, status_keys.WARNING) or _find_values(replies.srvr, status_keys.WARNING)
        state = replace(
            state,
            id=my_id if target.id is None else target.id,
            config=config,
            reported_problems=tuple(map(_parse_problem, filter(None, _find_values(conf, status_keys.PROBLEM)))),
            reported_warnings=(*parse_warnings(conf), *warnings),
            refusals=tuple(parse_refusals(replies.srvr) or parse_refusals(conf)),
        )
    else:
        failure = Finding(Kind.WRONG_SERVER, f"server {my_id} responds at this address")
        state = Observation(id=target.id, address=state.address, role=Role.UNKNOWN, failure=failure)
    uptime = re.search(rf"(?m)^{status_keys.UPTIME}=(\d{{1,18}})$", conf)
    instances = filter(None, _find_values(conf, status_keys.ADMIN_INSTANCE))
    return replace(
        state,
        has_oracle="true" in _find_values(conf, status_keys.HAS_ORACLE),
        unlisted_learners=_parse_ids(conf, status_keys.UNLISTED_LEARNERS),
        process=next(instances, min(replies.endpoints, default="")),
        endpoints=replies.endpoints,
        uptime_ms=int(uptime[1]) if uptime else numbers.get("uptime"),
        observer_syncs=numbers.get("cnt_observer_sync_time", 0) if numbers else None,
        sync_received_bytes=numbers.get("sync_received_bytes", 0),
        is_disk_nearly_full=bool(numbers.get("disk_nearly_full")),
        pending_flush_ms=numbers.get("pending_flush_ms", 0),
        stall_ms=numbers.get("standstill_ms", 0),
        unreached_voters=_parse_ids(conf, status_keys.UNREACHED_VOTERS),
        slow_voters=_parse_ids(conf, status_keys.SLOW_VOTERS),
        slow_link_ms=numbers.get("slow_link_ms", 0),
        certificate_failures=tuple(parse_failures(conf).items()),
    )


def _parse_state(target: Target, replies: Replies, numbers: Mapping[str, int]) -> Observation:
    """Return the server's role and position, or the reason why they are unknown. ``numbers`` are from ``mntr``."""
    if target.client is None:
        failure = Finding(Kind.NO_CLIENT_ADDRESS, "no client port to query")
        return Observation(id=target.id, address=NO_ADDRESS, role=Role.UNKNOWN, failure=failure)
    unknown = Observation(id=target.id, address=str(target.client), role=Role.UNKNOWN)
    if replies.failure is not None:
        return replace(unknown, role=Role.UNREACHABLE, failure=replies.failure)
    clientless_leader = read_clientless_leader(replies.srvr, replies.mntr)
    if clientless_leader is None and "not currently serving" in replies.srvr:
        return replace(unknown, role=Role.NOT_SERVING)
    server = clientless_leader or read_srvr(replies.srvr)
    if not server.role:
        first_line = (replies.srvr.splitlines() or ["nothing"])[0]
        return replace(unknown, failure=Finding(Kind.UNEXPECTED_REPLY, f"srvr answers: {first_line}"))
    synced = numbers.get("synced_followers")
    return replace(
        unknown,
        role=server.role,
        is_clientless_leader=clientless_leader is not None,
        zxid=server.zxid if server.zxid >= 0 else None,
        runs=server.program or None,
        sessions=numbers.get("global_sessions"),
        synced_followers=None if synced is None else synced - numbers.get("synced_non_voting_followers", 0),
    )


def _parse_membership(conf: str) -> tuple[int | None, QuorumConfig | None]:
    """Parse the server id and membership from ``conf`` output. Both are None if it has no membership."""
    settings, membership, text = conf.partition("membership: ")
    if not membership:
        return None, None
    parsed = dict(line.split("=", 1) for line in settings.splitlines() if "=" in line)
    try:
        return int(parsed.get("serverId", "")), parse_config(text)
    except ValueError, ConfigError:
        return None, None


def _parse_problem(value: str) -> Finding:
    """Parse a problem that a server reports. Servers mark a second leader only by the prefix ``TWO_LEADERS``."""
    return Finding(Kind.TWO_LEADERS if value.startswith(TWO_LEADERS) else Kind.REPORTED, value)


def _parse_ids(conf: str, key: str) -> frozenset[int]:
    """Parse a list of server ids, such as ``unlistedLearners``, from ``conf`` output."""
    return frozenset(int(sid) for each in _find_values(conf, key) for sid in each.split(",") if sid.isdecimal())


def _find_values(reply: str, key: str) -> list[str]:
    """Return the value of each line ``key=value`` in ``reply``."""
    return [line.removeprefix(f"{key}=") for line in reply.splitlines() if line.startswith(f"{key}=")]
