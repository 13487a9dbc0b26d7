"""Ensemble membership and quorums (quorum-protocol §20; ZooKeeper: QuorumVerifier, QuorumMaj, QuorumHierarchical).

The safety of elections and commits rests on one property: any two quorums of a configuration share a voter. That holds
for majorities and for hierarchical quorums: two majorities of groups share a group, and within it two weighted
majorities share a voter. Observers never count.

``QuorumConfig.contains_quorum`` is the only quorum test; elections, the handshake and the leader all call it, because
comparing a count with half of the voters is wrong for groups and weights. A configuration is immutable: reconfiguration
creates a new one, and until that is committed callers need a quorum of both (``zab/reconfig.py``).

``text`` is the wire and storage format of a configuration, shared with ZooKeeper.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec

from trioquorum.errors import ConfigError

_TCP = "tcp://"
_TLS = "tls://"


class QuorumConfig:
    """A membership and its quorums: majority, or hierarchical as soon as one voter has a group.

    ``version`` is the zxid of the transaction that made the configuration, 0 for the one from the file.

    Raises:
        ConfigError: an id is used twice, or only some of the voters have a group.
    """

    def __init__(self, members: Iterable[Member], version: int = 0) -> None:
        self.version = version
        self.members: dict[int, Member] = {}
        for member in sorted(members, key=lambda member: member.id):
            if member.id in self.members:
                raise ConfigError(f"peer {member.id} is listed twice; peer ids must be unique")
            self.members[member.id] = member
        self.voters = frozenset(sid for sid, member in self.members.items() if member.role == "participant")
        self.observers = frozenset(self.members) - self.voters
        self._groups = {sid: group for sid in sorted(self.voters) if (group := self.members[sid].group) is not None}
        ungrouped = self.voters - self._groups.keys()
        if self._groups and ungrouped:
            raise ConfigError(
                f"peer {min(ungrouped)} has no group, but others do; assign a group to all participants or to none"
            )
        self.hierarchical = bool(self._groups)
        self._group_weights = self._weights_by_group(self._groups)

    def _weights_by_group(self, voters: Iterable[int]) -> dict[int, int]:
        """Sum the weights of ``voters`` by group, omitting groups of weight 0. Every voter must have a group."""
        weights: dict[int, int] = {}
        for sid in voters:
            group, weight = self._groups[sid], self.members[sid].weight
            if weight:
                weights[group] = weights.get(group, 0) + weight
        return weights

    def contains_quorum(self, sids: Iterable[int]) -> bool:
        """Return whether ``sids`` contain a quorum. Non-voters are ignored, so callers need not filter.

        Majority: more than half of the voters. Hierarchical: more than half of the weight in more than half of the
        groups with non-zero weight.
        """
        present = self.voters.intersection(sids)
        if not self.hierarchical:
            return len(present) > len(self.voters) // 2
        won = sum(weight > self._group_weights[group] // 2 for group, weight in self._weights_by_group(present).items())
        return won > len(self._group_weights) // 2

    @property
    def oracle_may_decide(self) -> bool:
        """Whether an oracle may let one voter act as a quorum (§20.3): two voters under majority rule."""
        return not self.hierarchical and len(self.voters) == 2

    def weight(self, sid: int) -> int:
        """Return the voting weight of ``sid``: always 1 under majority rule. A peer of weight 0 is never elected."""
        if not self.hierarchical:
            return 1
        return self.members[sid].weight if sid in self.voters else 0

    def can_lead(self, sid: int) -> bool:
        """Return whether ``sid`` is eligible as leader: it is a voter, and its weight is not 0."""
        return sid in self.voters and self.weight(sid) != 0

    def has_same_quorums(self, other: QuorumConfig) -> bool:
        """Return whether ``other`` has the same quorums, regardless of addresses."""
        same_weights = all(self.weight(sid) == other.weight(sid) for sid in self.voters)
        return self.voters == other.voters and self._groups == other._groups and same_weights

    def with_version(self, version: int) -> QuorumConfig:
        """Return a configuration with the same members and ``version``."""
        return QuorumConfig(self.members.values(), version)

    def text(self) -> str:
        """Serialize the configuration as ZooKeeper does in NEWLEADER, notifications and the config znode.

        There is one ``server.N=host:quorum:election:role[;[host:client][;host:secure client]]`` line per member, then
        group and weight lines, and finally ``version=hex`` without a newline. Multiple addresses of a member are
        separated by ``|``. Members that this form cannot express are written as URLs separated by ``|``.
        """
        lines = [_server_line(member) for member in self.members.values()]
        if self.hierarchical:
            groups: dict[int, list[int]] = {group: [] for group in sorted(self._groups.values())}
            for sid in sorted(self.voters):
                groups[self._groups[sid]].append(sid)
            lines += [f"group.{group}={':'.join(map(str, sids))}" for group, sids in sorted(groups.items())]
            lines += [f"weight.{sid}={self.members[sid].weight}" for sid in sorted(self.voters)]
        return "\n".join([*lines, f"version={self.version:x}"])

    def __eq__(self, other: object) -> bool:
        """Configurations are equal if their versions or their members are equal."""
        if not isinstance(other, QuorumConfig):
            return NotImplemented
        return self.version == other.version or self.members == other.members

    # Equality compares either of two fields, so no hash is consistent with it.
    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"QuorumConfig(voters={sorted(self.voters)}, observers={sorted(self.observers)}, {self.version:#x})"


class Member(msgspec.Struct, frozen=True):
    """One peer of a configuration. Addresses are URLs; ``weight`` counts only where members have a ``group``."""

    id: int
    quorum: str
    election: str
    client: str | None = None
    role: Literal["participant", "observer"] = "participant"
    weight: int = 1
    group: int | None = None
    secure_client: str | None = None


def _server_line(member: Member) -> str:
    urls = (member.quorum, member.election, *([member.client] if member.client else []))
    quorum, election = (url.removeprefix(_TCP).split("|") for url in urls[:2])
    hosts, other_hosts = ([endpoint.rpartition(":")[0] for endpoint in endpoints] for endpoints in (quorum, election))
    if not all(url.startswith(_TCP) for url in urls) or hosts != other_hosts:
        line = f"server.{member.id}={member.quorum}|{member.election}:{member.role}"
        return line + _client_parts(member.client or "", member.secure_client or "")
    endpoints = [f"{endpoint}:{other.rpartition(':')[2]}" for endpoint, other in zip(quorum, election, strict=True)]
    line = f"server.{member.id}={'|'.join(endpoints)}:{member.role}"
    client, secure = (member.client or "").removeprefix(_TCP), (member.secure_client or "").removeprefix(_TLS)
    return line + _client_parts(client, secure)


def _client_parts(client: str, secure: str) -> str:
    return f";{client};{secure}" if secure else f";{client}" if client else ""
