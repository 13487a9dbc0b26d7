"""The facts that one server's replies show, and the findings that ``trioquorum status`` can report about it. Pure."""

from collections.abc import Iterable
from enum import Enum, StrEnum, auto
from typing import Final

import msgspec

from trioquorum.server.metrics.refusals import ActiveRefusal
from trioquorum.wire.zxid import zxid_epoch
from trioquorum.zab.membership import reconfiguration_version
from trioquorum.zab.quorum import QuorumConfig

NO_ADDRESS: Final = "-"
"""The address of a member that could not be queried, because no client address is known to lead to it."""


class Role(StrEnum):
    """The roles that ``status`` distinguishes. Any other mode that a server reports is shown as it is."""

    LEADER = "leader"
    FOLLOWER = "follower"
    OBSERVER = "observer"
    STANDALONE = "standalone"
    READ_ONLY = "read-only"
    NOT_SERVING = "not serving"
    UNREACHABLE = "unreachable"
    UNKNOWN = "unknown"
    UNLISTED = "unlisted"
    """A learner that only its leader reports."""


LEARNER_ROLES: Final = (Role.FOLLOWER, Role.OBSERVER)
"""Roles of peers that have a leader."""

SILENT_ROLES: Final = (Role.UNREACHABLE, Role.UNKNOWN)
"""Roles of peers that did not report their state."""


class Kind(Enum):
    """The kinds of finding. Code decides by the kind, and never by a finding's text."""

    # The server's state is unknown.
    NO_CLIENT_ADDRESS = auto()
    NO_RESPONSE = auto()
    TLS_FAILED = auto()
    CERTIFICATE_REFUSED = auto()  # The server is running, but one end refuses the other's certificate.
    UNEXPECTED_REPLY = auto()
    WRONG_SERVER = auto()

    # The server's own replies show these.
    LOOKING = auto()
    CATCHING_UP = auto()
    DISK_NEARLY_FULL = auto()
    DISK_HANGS = auto()
    STALLING = auto()
    REPORTED = auto()  # The server has described the condition itself.
    REFUSES_CLIENTS = auto()
    REFUSES_DUTY = auto()  # The server refuses to vote, lead, follow or write.
    NEXT_HANDSHAKE_FAILS = auto()

    # These need the replies of other servers.
    MAY_LEAD_WITHOUT_CLIENTS = auto()
    BESIDE_LEADER = auto()
    TWO_LEADERS = auto()  # Both are established, under different server lists. A server can also report this itself.
    VOTER_OBSERVES = auto()
    BROKEN_LINK = auto()
    SLOW_LINK = auto()
    SILENT_BUT_IN_SYNC = auto()
    UNLISTED = auto()


class Finding(msgspec.Struct, frozen=True):
    """A problem of one server, or with ``is_warning`` a condition that does not make the server unhealthy."""

    kind: Kind
    text: str
    is_warning: bool = False


class Observation(msgspec.Struct, frozen=True, kw_only=True):
    """The parsed replies of one server. A fact that the server has not reported keeps its default."""

    id: int | None
    address: str
    role: str
    """A ``Role``, or another mode that the server reports."""
    failure: Finding | None = None
    """The reason why the server's state is unknown."""
    is_clientless_leader: bool = False
    """Whether the server leads with ``leaderServes=no``."""
    zxid: int | None = None
    runs: str | None = None
    sessions: int | None = None
    synced_followers: int | None = None
    """The number of voters that a leader counts as in sync."""

    config: QuorumConfig | None = None
    has_oracle: bool = False
    unlisted_learners: frozenset[int] = frozenset()
    process: str = ""
    """The server's process id if it reports one, or else the IP address and port that have accepted the query."""
    endpoints: frozenset[str] = frozenset()
    """Each IP address and port that has accepted one of the queries."""
    uptime_ms: int | None = None
    observer_syncs: int | None = None
    """The number of times that the server has synchronized as an observer since its start; None without ``mntr``."""

    sync_received_bytes: int = 0
    is_disk_nearly_full: bool = False
    pending_flush_ms: int = 0
    stall_ms: int = 0
    """The length of the server's repeated stalls. A server that stalls cannot measure its links."""
    unreached_voters: frozenset[int] = frozenset()
    slow_voters: frozenset[int] = frozenset()
    slow_link_ms: int = 0

    reported_problems: tuple[Finding, ...] = ()
    reported_warnings: tuple[str, ...] = ()
    refusals: tuple[ActiveRefusal, ...] = ()
    certificate_failures: tuple[tuple[str, int], ...] = ()
    """The reasons why the server's next TLS handshake would fail, each with its age in milliseconds."""

    @property
    def epoch(self) -> int | None:
        """The epoch of the server's last zxid."""
        return None if self.zxid is None else zxid_epoch(self.zxid)


def newest_leader(peers: Iterable[Observation]) -> Observation | None:
    """Return the leader with the highest zxid. An older leader may not have noticed yet that it was deposed."""
    leaders = [peer for peer in peers if peer.role == Role.LEADER]
    return max(leaders, key=lambda peer: peer.zxid or 0, default=None)


def newest_config(peers: Iterable[Observation]) -> QuorumConfig | None:
    """Return the configuration with the highest version; among equal ones, that of a serving peer."""
    found = [(each.config, each.role != Role.NOT_SERVING) for each in peers if each.config is not None]
    return max(found, key=lambda each: (reconfiguration_version(each[0].version), each[1]))[0] if found else None
