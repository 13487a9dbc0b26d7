"""Which server list is the membership, and how a peer's configurations change (quorum-protocol §19). Pure.

The configuration file is the membership until a reconfiguration is committed. ``outranks`` is that rule, for lists from
every source: the files at startup, a vote, a leader's proposal and a learner's first packet.

ZooKeeper and trioquorum 0.1.0 also give a version to a list that was never reconfigured: the start of an epoch
(ZOOKEEPER-1783). Such an *initial version* has the counter 0, which no transaction has, and it outranks nothing.
It counts as version 0 in every file and packet.

An operator *gives up* a reconfiguration by deleting the membership, or by a restore or a recovery. It lives on in the
log and on former servers, and would outrank the file again. ``is_given_up`` recognizes it by its epoch.

``storage/epochs.py`` writes the results to the ``membership`` and ``membership.next`` files.

After a deletion, or with an empty disk, the first epoch under the file is known only once the peer has served.

A given-up list may still be in use, because a dynamic file survives a restore and a resynced server keeps its
membership. The two lists could then have a leader each, so ``peer/membership/members.py`` adopts such a list from the
peer's established leader, and from these votes. A *later leader* leads an epoch that began after the file took over,
and servers match if their quorum and election addresses do.

- The list has all of the peer's servers, with the same quorums: from a later leader, or any member of the peer's list.
- It has all of them, with other quorums: from a later leader, or a member that was restored too.
- It has the peer, but not all of its servers: from a later leader that was restored too. If the peer's list has a
  version, a restored member also counts.

A sender does not count as restored if it has another cluster id, or if it has served since its restore but not since
the peer's. It has then missed the latest restore.

An initial version is still shown where ZooKeeper needs one: in ``/zookeeper/config``, in the name of the dynamic file,
and in NEWLEADER to a learner that has one. That learner gets a higher one if the leader's list has other quorums than
the old list, because it would otherwise keep counting by the old list alone.

If the configuration files disagree after a restore, the list with the highest version prevails, even if it comes from a
stale dynamic file. Until votes have spread it, a quorum of another list can elect a leader and accept writes. If both
lists have had a leader by then, those servers may refuse to follow until they are resynced, which discards their
writes. Two lists with separate quorums keep two leaders if reconfiguration is disabled, if both are static files, or if
one side was started before the other was restored. Their voters log ``second_leader`` once votes have shown that for
longer than syncLimit, because a deposed leader has stepped down by then.
"""

from typing import NamedTuple

from trioquorum.wire.zxid import zxid_counter, zxid_epoch
from trioquorum.zab.quorum import QuorumConfig


def outranks(version: int, other: int = 0) -> bool:
    """Return True if the list with ``version`` overrides the one with ``other``, by default a configuration file's."""
    return zxid_counter(version) != 0 and (version > other or zxid_counter(other) == 0)


def is_given_up(version: int, file_epoch: int) -> bool:
    """Return True if ``version`` is that of a reconfiguration from before ``file_epoch``, when the file took over."""
    return outranks(version) and zxid_epoch(version) < file_epoch


def is_initial_version(version: int) -> bool:
    """Return True if ``version`` is not 0, although no reconfiguration made it."""
    return version != 0 and not outranks(version)


def reconfiguration_version(version: int) -> int:
    """Return ``version`` if a reconfiguration made it, and otherwise 0."""
    return version if outranks(version) else 0


class MembershipState(NamedTuple):
    """The configurations of one peer: ``committed`` is in force, and ``last_seen`` counts too while it is newer."""

    committed: QuorumConfig
    last_seen: QuorumConfig

    @property
    def pending(self) -> bool:
        """True while a proposed configuration is neither committed nor discarded."""
        return self.supersedes_committed(self.last_seen)

    def supersedes_committed(self, config: QuorumConfig) -> bool:
        """Return True if ``config`` is newer than the committed configuration."""
        return outranks(config.version, self.committed.version)

    def supersedes_last_seen(self, config: QuorumConfig) -> bool:
        """Return True if ``config`` is newer than both configurations, so a leader has yet to persist it."""
        return outranks(config.version, self.last_seen.version)

    def accepts_proposal(self, config: QuorumConfig) -> bool:
        """Return True unless the proposed ``config`` is outdated, as those in a replayed history may be."""
        return not outranks(self.last_seen.version, config.version)

    def with_last_seen(self, config: QuorumConfig) -> "MembershipState":
        """Return the state in which ``config`` replaces any pending configuration. An old one leaves none pending."""
        return MembershipState(self.committed, config if self.supersedes_committed(config) else self.committed)

    def with_committed(self, config: QuorumConfig) -> "MembershipState":
        """Return the state after the commit of ``config``. A newer proposal stays pending."""
        if not self.supersedes_committed(config):
            return self
        return MembershipState(config, config).with_last_seen(self.last_seen)

    def has_unlogged_proposal(self, last_logged: int) -> bool:
        """Return True if a restarted peer, whose log ends at ``last_logged``, must discard its pending configuration.

        Its transaction never reached the log, and so was never acknowledged. A leader elected without it has a quorum
        of the committed configuration in which no member has it, so it is not committed and never will be. Keeping it
        would require the votes of peers that know more.
        """
        return self.pending and self.last_seen.version > last_logged
