"""The voters of an election, and the quorums that its winner needs."""

from collections.abc import Iterable, Sequence

from trioquorum.wire.election import PeerState
from trioquorum.zab.membership import MembershipState
from trioquorum.zab.quorum import QuorumConfig


class Electorate:
    """The configurations that define quorums, as peer ``my_id`` knows them.

    ``last_seen`` counts while it is newer than ``committed``. ``former`` are the server lists under which the local
    history was written, if the configuration file has changed since. A new leader needs a quorum of each of them too,
    and a leader followed by such a quorum can be joined.
    """

    def __init__(
        self, my_id: int, committed: QuorumConfig, last_seen: QuorumConfig | None, former: Sequence[QuorumConfig]
    ) -> None:
        pending = [last_seen] if last_seen is not None and MembershipState(committed, last_seen).pending else []
        self._my_id = my_id
        self.committed = committed
        self.former_configs = tuple(former)
        self.all_configs = (committed, *pending, *former)
        self.voters = frozenset[int]().union(*(config.voters for config in self.all_configs))
        self.includes_me = my_id in self.voters

    def has_all_quorums(self, sids: Iterable[int]) -> bool:
        """Return whether ``sids`` are a quorum of every configuration, as the voters of a new leader must be."""
        return all(config.contains_quorum(sids) for config in self.all_configs)

    def has_quorum_to_join(self, sids: Iterable[int]) -> bool:
        """Return whether a leader that ``sids`` follow can be joined; a pending configuration does not count."""
        return any(config.contains_quorum(sids) for config in (self.committed, *self.former_configs))

    def has_weight(self, sid: int) -> bool:
        """Return whether ``sid`` has a weight above 0 in the first configuration that lists it as a voter."""
        config = next((each for each in self.all_configs if sid in each.voters), self.committed)
        return config.weight(sid) != 0

    def is_candidate(self) -> bool:
        """Return whether this peer can be elected, unlike a voter of a pending configuration or of weight 0."""
        return self._my_id in self.committed.voters and self.has_weight(self._my_id)

    def role_under(self, leader: int) -> PeerState:
        """Return the role that this peer takes if ``leader`` leads."""
        if leader == self._my_id:
            return PeerState.LEADING
        return PeerState.OBSERVING if self._my_id in self.committed.observers else PeerState.FOLLOWING
