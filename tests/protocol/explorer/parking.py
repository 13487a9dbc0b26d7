"""A model of one session whose connections survive leader changes. It drives the functions of ``zab/parking.py``.

The client opens one connection after another, and abandons each without its server noticing. Each connection reads
once, and carries one write, which may arrive at any later time. Any quorum may elect a leader, which may drop
uncommitted writes. The deposed leader and its remaining followers do not notice, and keep accepting reconnects. A
server loses its count of moves when it restarts, or when it joins over a link in ZooKeeper's dialect.

The properties are that no write commits twice, and that a connection's read sees every write of the earlier connections
that ever commits. A connection reads before it writes, so the writes also commit in the client's order.

These reductions keep the search small:

- Servers have no ids. A state lists them in a canonical order, and an action names them by position.
- A connection reads as soon as its barrier allows, from the oldest tree that the barrier allows.
- A parked server behaves like a slow one, so a server parks and resumes in one step, when it joins a leader.

Replication is a single log here; ``replication.py`` checks that. Watches, logins, deadlines, membership changes and
leaders that report no moves are not modelled.
"""

from dataclasses import dataclass
from enum import Enum, auto
from functools import cache, cached_property
from itertools import combinations
from typing import NamedTuple

from tests.protocol.explorer.search import Model, require
from tests.zab.kit import config
from trioquorum.zab.parking import Barrier, MoveLog, check_connection, check_resumption, count_required_moves

SESSION = 1
COMMITTED_TWICE = "a write committed twice"
UNSEEN_WRITE = "a write committed that the read of a later connection did not see"


class Rule(Enum):
    """The rules that a model can omit, mostly by passing false evidence to the real functions."""

    RECONNECT_WAITS_FOR_A_QUORUM = auto()
    RECONNECT_WAITS_FOR_THE_SESSIONS_WRITES = auto()
    UNSETTLED_CONNECTION_IS_CLOSED = auto()
    MOVE_IN_THE_OLD_EPOCH_CLOSES = auto()
    MOVE_IN_THE_NEW_EPOCH_CLOSES = auto()
    MISSED_MOVE_CLOSES = auto()
    SNAPSHOT_CLOSES = auto()
    ONLY_THE_NEXT_EPOCH_RESUMES = auto()
    COUNTS_COME_FROM_A_QUORUM = auto()
    COUNT_IS_UNKNOWN_AFTER_A_RESTART = auto()
    COUNT_IS_UNKNOWN_AFTER_A_ZOOKEEPER_LINK = auto()


class Moves(NamedTuple):
    """The number of moves that a server has seen in its latest established epoch."""

    epoch: int
    count: int = 0

    def to_log(self, required=None):
        log = MoveLog(self.epoch, required)
        log.record(self.count, [SESSION] * self.count)
        return log


class Connection(NamedTuple):
    """A connection at its server. ``number`` also identifies its write, and the round that confirms its move."""

    number: int
    barrier: Barrier | None = None  # None once the connection has read
    other_moves: int = 0
    submitted: bool = False


class Server(NamedTuple):
    """A voter. ``epoch`` is that of its role, or 0 if it has none. ``moves`` is None if its count is unknown."""

    epoch: int = 0
    leads: bool = False
    receives_moves: bool = True
    moves: Moves | None = None
    committed: int = 0  # the length of the log that its leader has committed
    connection: Connection | None = None
    # The leader remembers the last two fields, so they outlast a restart.
    owns_session: bool = False
    answered_rounds: tuple[int, ...] = ()

    def restart(self):
        return Server(owns_session=self.owns_session, answered_rounds=self.answered_rounds)

    def end_role(self):
        return Server(moves=self.moves, connection=self.connection, answered_rounds=self.answered_rounds)


class State(NamedTuple):
    """``log`` is that of the latest ``epoch``, and holds connection numbers. A zxid is a length of the log."""

    servers: tuple[Server, ...]
    epoch: int = 1
    required_moves: int | None = None
    log: tuple[int, ...] = ()
    committed: int = 0
    connections: int = 0
    newest_reader: int = 0
    faults: int = 0

    def find_leader(self, epoch):
        """Return the position of the leader of ``epoch``, or None if its role has ended."""
        return next((at for at, server in enumerate(self.servers) if server.leads and server.epoch == epoch), None)

    def with_servers(self, servers):
        """Return the same as ``_replace``, which would take a third of a search's time."""
        return tuple.__new__(State, (tuple(servers), *self[1:]))

    def put(self, at, server):
        return self.with_servers((*self.servers[:at], server, *self.servers[at + 1 :]))

    def update(self, at, **changes):
        return self.put(at, _replace(self.servers[at], **changes))

    def set_owner(self, owner):
        return self.with_servers([_replace(it, owns_session=at == owner) for at, it in enumerate(self.servers)])

    def open_rounds(self):
        """Return the epoch of each confirmation round for which a serving connection waits."""
        waiting = [it for it in self.servers if it.epoch and it.connection and it.connection.barrier]
        return {server.connection.number: server.epoch for server in waiting}


# A search has many states, but only a few distinct servers.
_sort_key = cache(repr)
_replace = cache(Server._replace)


@dataclass(frozen=True)
class ParkingModel(Model):
    """The fields bound the search. ``faults`` counts restarts, and links in ZooKeeper's dialect."""

    voters: int
    connections: int
    elections: int
    faults: int
    without: Rule | None = None

    @cached_property
    def _config(self):
        return config(*range(self.voters))

    @cached_property
    def _quorums(self):
        subsets = (each for size in range(self.voters) for each in combinations(range(self.voters), size + 1))
        return [each for each in subsets if self._config.contains_quorum(each)]

    def initial(self):
        follower = Server(epoch=1, moves=Moves(1))
        return State((*[follower] * (self.voters - 1), follower._replace(leads=True)))

    def actions(self, state):
        if not state.connections:
            yield from (("create_session", at) for at in _distinct(state, range(self.voters)))
            return
        if state.committed < len(state.log):
            yield ("commit",)
        for at in _distinct(state, range(self.voters)):
            yield from ((name, at) for name in self._server_actions(state, state.servers[at]))
        if state.epoch <= self.elections:
            quorums = {tuple(state.servers[at] for at in quorum): quorum for quorum in self._quorums}
            for quorum in quorums.values():
                for leader in _distinct(state, quorum):
                    for kept in range(state.committed, len(state.log) + 1):
                        yield "elect", leader, kept, *quorum

    def _server_actions(self, state, server):
        if not server.connection and self._is_past_all_quorums(state):
            return
        may_fail = state.faults < self.faults and state.epoch <= self.elections  # Only an election uses the counts.
        if may_fail:
            yield "restart"
        if state.find_leader(server.epoch) is not None:
            if state.connections < self.connections:
                yield "reconnect"
            if not server.leads:
                yield "receive_moves"
            if server.connection and server.epoch == state.epoch:
                yield "submit"
        if state.find_leader(state.epoch) is not None and not (server.leads and server.epoch == state.epoch):
            yield "join"
            if server.connection:
                yield "join_by_snapshot"
            if may_fail:
                yield "join_as_zookeeper"

    def step(self, state, action):
        after = getattr(self, f"_{action[0]}")(state, *action[1:])
        if after is None or after == state:
            return None
        for at, server in enumerate(after.servers):
            if server.epoch and server.connection and server.connection.barrier:
                after = self._read_at_barrier(after, at)
        return _canonicalize(self._forget_irrelevant(after))

    def _is_past_all_quorums(self, state):
        """Return whether no further election or move can need a quorum."""
        return state.epoch > self.elections and state.connections == self.connections and not state.open_rounds()

    def _forget_irrelevant(self, state):
        """After the last election, reset the fields that no later step can depend on."""
        if state.epoch <= self.elections:
            return state
        for at, server in enumerate(state.servers):
            if server.connection or (server.leads and server.epoch == state.epoch):
                continue
            if not server.epoch or self._is_past_all_quorums(state):
                state = state.put(at, server.restart())
        return state._replace(faults=0) if state.faults else state

    def check(self, state):
        """Do nothing, because ``step`` checks each read and each commit."""

    def describe(self, state):
        return repr(state)

    # The client

    def _create_session(self, state, at):
        """Open the first connection, which is not a move."""
        return state.update(at, connection=Connection(1), owns_session=True)._replace(connections=1)

    def _reconnect(self, state, at):
        server, number = state.servers[at], state.connections + 1
        zxid = server.committed
        if server.epoch == state.epoch:
            state = state.set_owner(at)
            if self.without is not Rule.RECONNECT_WAITS_FOR_THE_SESSIONS_WRITES:
                zxid = len(state.log)
        barrier = Barrier(0 if self.without is Rule.RECONNECT_WAITS_FOR_A_QUORUM else number, zxid)
        connection = Connection(number, barrier)
        leader = state.find_leader(server.epoch)
        count = state.servers[leader].moves.count + 1
        state = state.update(at, connection=connection)._replace(connections=number)
        state = _record_moves(_record_moves(state, leader, count), at, count)
        return state.update(at, connection=connection)  # Only later moves count against the new connection.

    def _read_at_barrier(self, state, at):
        server = state.servers[at]
        number, barrier = server.connection.number, server.connection.barrier
        answered = [sid for sid, other in enumerate(state.servers) if number in other.answered_rounds]
        confirmed_round = number if self._config.contains_quorum(answered) else 0
        for applied in range(server.committed + 1):
            if barrier.is_reached(confirmed_round, applied):
                require(all(write >= number for write in state.log[applied : state.committed]), UNSEEN_WRITE)
                state = state.update(at, connection=server.connection._replace(barrier=None))
                return state._replace(newest_reader=max(state.newest_reader, number))
        return state

    def _submit(self, state, at):
        """Propose a connection's write, unless the leader knows that another server owns the session."""
        server = state.servers[at]
        has_moved = not server.owns_session and any(other.owns_session for other in state.servers)
        if has_moved or server.connection.barrier or server.connection.submitted:
            return None
        state = state.update(at, connection=server.connection._replace(submitted=True), owns_session=True)
        return state._replace(log=(*state.log, server.connection.number))

    # The servers

    def _commit(self, state):
        write, committed = state.log[state.committed], state.committed + 1
        require(write not in state.log[: state.committed], COMMITTED_TWICE)
        require(write >= state.newest_reader, UNSEEN_WRITE)
        servers = tuple(it._replace(committed=committed) if it.epoch == state.epoch else it for it in state.servers)
        return state._replace(servers=servers, committed=committed)

    def _receive_moves(self, state, at):
        leader = state.servers[state.find_leader(state.servers[at].epoch)]
        return _record_moves(state, at, leader.moves.count)

    def _restart(self, state, at):
        server, moves = state.servers[at], None
        if self.without is Rule.COUNT_IS_UNKNOWN_AFTER_A_RESTART and server.moves:
            moves = Moves(server.moves.epoch)
        return state.put(at, server.restart()._replace(moves=moves))._replace(faults=state.faults + 1)

    def _elect(self, state, leader, kept, *quorum):
        """Let ``quorum`` promise the next epoch to ``leader``, whose history has the first ``kept`` writes."""
        moves = Moves(state.epoch + 1)
        state = state._replace(required_moves=self._count_required_moves(state, quorum))
        servers = tuple(server.end_role() if at in quorum else server for at, server in enumerate(state.servers))
        state = state._replace(servers=servers, epoch=moves.epoch, log=state.log[:kept]).set_owner(None)
        while state.committed < kept:
            state = self._commit(state)
        return self._begin_role(state, leader, moves).update(leader, leads=True)

    def _count_required_moves(self, state, quorum):
        reports = {at: state.servers[at].moves for at in quorum}
        known = [at for at in quorum if reports[at]]
        if self.without is Rule.COUNTS_COME_FROM_A_QUORUM and known:
            return count_required_moves(state.epoch + 1, reports, [config(*known)])
        return count_required_moves(state.epoch + 1, reports, [self._config])

    def _join(self, state, at, *, by_snapshot=False):
        leader = state.servers[state.find_leader(state.epoch)]
        return self._receive_moves(self._begin_role(state, at, leader.moves, by_snapshot=by_snapshot), at)

    def _join_by_snapshot(self, state, at):
        return self._join(state, at, by_snapshot=True)

    def _join_as_zookeeper(self, state, at):
        """Join over a link that carries no moves. The server's replies to pings still confirm them."""
        after = self._begin_role(state, at, None)._replace(faults=state.faults + 1)
        if self.without is Rule.COUNT_IS_UNKNOWN_AFTER_A_ZOOKEEPER_LINK:
            return after.update(at, moves=state.servers[at].moves)
        return after

    def _begin_role(self, state, at, moves, *, by_snapshot=False):
        """Let a server serve in the latest epoch, and resume or close its connection."""
        server, resumed = state.servers[at], None
        if self._may_park(server) and self._may_resume(state, server.moves, moves, by_snapshot=by_snapshot):
            number = server.connection.number
            # Only an applied transaction answers a write. After that, the connection has nothing left to do.
            if by_snapshot or number not in state.log[: state.committed]:
                resumed = Connection(number, Barrier(0, state.committed))
        return state.update(
            at,
            epoch=state.epoch,
            leads=False,
            receives_moves=moves is not None,
            moves=moves,
            committed=state.committed,
            connection=resumed,
        )

    def _may_park(self, server):
        connection = server.connection
        if connection is None or server.moves is None:
            return False
        return not check_connection(
            was_local=False,
            is_unsettled=connection.barrier is not None and self.without is not Rule.UNSETTLED_CONNECTION_IS_CLOSED,
            other_moves=0 if self.without is Rule.MOVE_IN_THE_OLD_EPOCH_CLOSES else connection.other_moves,
            has_logged_timeout=True,
            is_overtaken=False,
            has_unfinished_reply=False,
        )

    def _may_resume(self, state, old_moves, new_moves, *, by_snapshot):
        before, after = old_moves.to_log(), new_moves and new_moves.to_log(state.required_moves)
        if self.without is Rule.MISSED_MOVE_CLOSES:
            before.count = self.connections
        if self.without is Rule.ONLY_THE_NEXT_EPOCH_RESUMES and after and after.epoch > before.epoch:
            before.epoch = after.epoch - 1
        has_same_history = not by_snapshot or self.without is Rule.SNAPSHOT_CLOSES
        if check_resumption(before, after, admits=True, has_same_members=True, has_same_history=has_same_history):
            return False
        return SESSION not in after.sessions or self.without is Rule.MOVE_IN_THE_NEW_EPOCH_CLOSES


def _record_moves(state, at, count):
    """Deliver all ``count`` moves of a server's epoch to it, followed by a ping, which it answers."""
    server = state.servers[at]
    moves, connection = server.moves, server.connection
    if server.receives_moves:
        if connection:
            connection = connection._replace(other_moves=connection.other_moves + count - moves.count)
        moves = moves._replace(count=count)
    rounds = {number for number, epoch in state.open_rounds().items() if epoch == server.epoch}
    answered_rounds = tuple(sorted(rounds.union(server.answered_rounds)))
    return state.update(at, moves=moves, connection=connection, answered_rounds=answered_rounds)


def _distinct(state, positions):
    """Return one of ``positions`` for each group of equal servers."""
    return {state.servers[at]: at for at in positions}.values()


def _canonicalize(state):
    """Forget the rounds for which no connection waits, and sort the servers, so that equivalent states are equal."""
    rounds = state.open_rounds()
    servers = [
        _replace(it, answered_rounds=tuple(each for each in it.answered_rounds if each in rounds))
        if it.answered_rounds
        else it
        for it in state.servers
    ]
    return state.with_servers(sorted(servers, key=_sort_key))
