"""How a peer's committed and pending configurations change (quorum-protocol §19.6). Pure.

``storage/epochs.py`` writes the results to the ``membership`` and ``membership.next`` files.
"""

from typing import NamedTuple

from trioquorum.zab.quorum import QuorumConfig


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
        return config.version > self.committed.version

    def supersedes_last_seen(self, config: QuorumConfig) -> bool:
        """Return True if ``config`` is newer than both configurations, so a leader has yet to persist it."""
        return config.version > self.last_seen.version

    def accepts_proposal(self, config: QuorumConfig) -> bool:
        """Return True unless the proposed ``config`` is outdated, as those in a replayed history may be."""
        return config.version >= self.last_seen.version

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
