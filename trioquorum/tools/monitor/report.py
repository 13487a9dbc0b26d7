"""The result of ``trioquorum status``. Its messages and its JSON are derived from typed findings. Pure."""

import msgspec

from trioquorum.server.metrics.refusals import ActiveRefusal
from trioquorum.tools.monitor.observation import Finding, Kind, Role


class PeerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one peer.

    ``role`` is a ``Role``, or another mode that the peer reports.
    ``lag`` is the number of transactions behind the leader; a lower bound if the peer is in an older epoch.
    ``member`` is its role in the current configuration: ``participant``, ``observer``, ``no``, or None if unknown.
    ``runs`` is the server software and version, such as ``ZooKeeper 3.9.6``.
    ``synced_followers`` is the number of voters that a leader counts as in sync.
    ``refusals`` are the reasons why it refuses to vote, lead, follow, write or admit clients; each is also a finding.
    """

    id: int | None
    address: str
    role: str
    epoch: int | None = None
    zxid: str | None = None
    lag: int | None = None
    sessions: int | None = None
    member: str | None = None
    runs: str | None = None
    synced_followers: int | None = None
    is_clientless_leader: bool = False
    refusals: tuple[ActiveRefusal, ...] = ()
    findings: tuple[Finding, ...] = ()

    @property
    def problem(self) -> str | None:
        """One message with all of the peer's problems, or None if it has none."""
        return "; ".join(each.text for each in self.findings if not each.is_warning) or None

    @property
    def warnings(self) -> list[str]:
        """The messages that do not make the peer unhealthy, such as a certificate's near expiry or a failed term."""
        return [each.text for each in self.findings if each.is_warning]

    @property
    def is_unhealthy(self) -> bool:
        """Whether the peer has a problem. Refused clients do not count, because one wrong password would be enough.

        An unlisted learner does not count either: a removed server keeps running until the rolling restart has ended.
        """
        problems = {each.kind for each in self.findings if not each.is_warning}
        return bool(problems - {Kind.REFUSES_CLIENTS, Kind.UNLISTED}) or self.role == Role.READ_ONLY

    def has_finding(self, kind: Kind) -> bool:
        """Return whether one of the peer's findings is of this ``kind``."""
        return any(each.kind is kind for each in self.findings)

    def as_json(self) -> dict[str, object]:
        """Return the peer's entry in ``status --json``."""
        return {
            "id": self.id,
            "address": self.address,
            "role": self.role,
            "epoch": self.epoch,
            "zxid": self.zxid,
            "lag": self.lag,
            "sessions": self.sessions,
            "member": self.member,
            "runs": self.runs,
            "synced_followers": self.synced_followers,
            "problem": self.problem,
            "refusals": self.refusals,
            "warnings": self.warnings,
        }


class EnsembleStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of the given peers and of all other members, and whether a quorum is serving.

    ``problem`` says why ``peers`` may be incomplete. With ``quorum_unknown``, ``quorum`` is false only because the
    peers that would show it do not respond.
    """

    quorum: bool
    peers: list[PeerStatus]
    problem: str | None = None
    quorum_unknown: bool = False

    @property
    def has_two_leaders(self) -> bool:
        """Whether two leaders are established under different server lists."""
        return any(peer.has_finding(Kind.TWO_LEADERS) for peer in self.peers)

    def unidentified_addresses(self) -> list[PeerStatus]:
        """Return the silent addresses that match no member. They are not counted, since every member has a row."""
        are_members_known = any(peer.member for peer in self.peers)
        return [peer for peer in self.peers if are_members_known and peer.id is None and peer.role == Role.UNREACHABLE]

    def as_json(self) -> dict[str, object]:
        """Return the document that ``status --json`` prints."""
        return msgspec.structs.asdict(self) | {"peers": [peer.as_json() for peer in self.peers]}
