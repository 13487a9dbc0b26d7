"""The followers that an observer may replicate from, shuffled so that observers spread over them."""

import random
from collections import deque
from collections.abc import Iterator

import msgspec

from trioquorum.config import ServerConfig
from trioquorum.transport import Address
from trioquorum.zab.quorum import QuorumConfig


class ObserverMasters:
    """The observer masters that an observer may replicate from, in a random order per peer (quorum-protocol §13).

    The leader is excluded: it serves observers on its quorum port, and observer masters exist to offload it. The
    membership does not include their ports. If all configured voters use the same ``observerMasterPort``, members added
    later are assumed to use it too; a member that moved is dialled on its current host.
    """

    def __init__(self, config: ServerConfig, rng: random.Random) -> None:
        self._configured = {spec.id: spec for spec in config.peers if spec.observer_master is not None}
        voters = [spec.id for spec in config.peers if spec.role != "observer"]
        ports = {spec.observer_master.port for spec in self._configured.values() if spec.observer_master is not None}
        self._port = ports.pop() if len(ports) == 1 and all(sid in self._configured for sid in voters) else None
        order = list(self._configured)
        if order:
            rng.shuffle(order)
        self._order = deque(order)

    def has_any(self, members: QuorumConfig, leader: int) -> bool:
        """Return whether any voter other than the leader is an observer master."""
        return any(sid != leader and self._address(members, sid) is not None for sid in sorted(members.voters))

    def candidates(self, members: QuorumConfig, leader: int) -> Iterator[tuple[int, Address]]:
        """Yield each observer master once, starting after the one yielded last."""
        self._order.extend(sid for sid in sorted(members.voters) if sid not in self._order)
        for _ in range(len(self._order)):
            sid = self._order[0]
            self._order.rotate(-1)
            address = self._address(members, sid) if sid in members.voters and sid != leader else None
            if address is not None:
                yield sid, address

    def _address(self, members: QuorumConfig, sid: int) -> Address | None:
        quorum = Address.parse(members.members[sid].quorum)
        spec = self._configured.get(sid)
        if spec is None or spec.observer_master is None:
            return None if self._port is None else Address(quorum.scheme, quorum.host, self._port)
        if quorum.host == spec.quorum.host:
            return spec.observer_master
        return msgspec.structs.replace(spec.observer_master, host=quorum.host)
