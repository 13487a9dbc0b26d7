"""Keeps a peer's client connections from the end of one role to the start of the next (quorum-protocol §29).

``zab/parking.py`` makes the decisions, and ``pipeline/parked_service.py`` owns the connections meanwhile.
``peer/clients/gate.py`` calls ``park`` and ``resume``. Each ``park`` leads to exactly one ``ConnectionsKept`` event.

To park its connections, a server must be linked directly to a leader that reports moves, or be a leader that hands over
on request or at an epoch rollover, and keeps running.

Invariants:

- All connections are parked in one step, before the tree applies transactions that may be uncommitted.
- Parked connections are closed before the tree is replaced. They refer to it, and two trees may not fit in memory.
"""

import math
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final

import msgspec
import trio

from trioquorum.config import ServerConfig
from trioquorum.events import ConnectionsKept
from trioquorum.server.client_port.client_ports import ClientPorts
from trioquorum.server.peer.membership.members import Members
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.parked_service import ParkedService, adopt, find_obstacle, resume
from trioquorum.server.pipeline.service import Service
from trioquorum.wire.records import WRITES
from trioquorum.wire.zxid import zxid_epoch
from trioquorum.zab.parking import MoveLog, Reason, check_resumption, parking_deadline
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.timeouts import Timeouts

RESUME_SLICE_S: Final = 0.005
RESUME_BATCH: Final = 500
"""Resuming yields to other tasks after this time or this many connections."""


class _Parking(msgspec.Struct):
    """The parked connections of one ended role, with its moves and its membership."""

    service: ParkedService
    moves: MoveLog
    config: QuorumConfig
    deadline_for: Callable[[float], float]  # by session timeout
    by_timeout: list[ClientState]  # the shortest is last


class ParkedClients:
    """Parks and resumes the connections of one peer.

    ``enabled`` says whether this peer takes part in reporting moves. The roles set ``moves`` to those of the latest
    established role, or to ``None`` if its master reports none.
    """

    def __init__(self, config: ServerConfig, timeouts: Timeouts, members: Members, ports: ClientPorts) -> None:
        # An oracle lets one voter continue alone, so two quorums need not overlap.
        self.enabled = bool(config.keep_connections) and not config.oracle_path
        self.moves: MoveLog | None = None
        self._config = config
        self._timeouts = timeouts
        self._members = members
        self._ports = ports
        self._parking: _Parking | None = None
        self._timer = trio.CancelScope()
        self._stopped = False

    @property
    def moves_seen(self) -> tuple[int, int] | None:
        """The latest established epoch and the number of its moves that this peer has seen, if that is known."""
        return None if self.moves is None else self.moves.report

    @property
    def sessions(self) -> Collection[int]:
        """The sessions of the parked connections."""
        return () if self._parking is None else self._parking.service.clients.keys()

    async def run(self) -> None:
        """Close parked connections at their deadlines, and when the peer stops."""
        try:
            while True:
                with trio.move_on_at(self._expire()) as self._timer:
                    await self._ports.drop_dismissed()
                    await trio.sleep_forever()
        finally:
            self._stopped = True
            with trio.CancelScope(shield=True):
                await self.close(Reason.LEAVING)

    def park(self, ended: Service, heard_at: float | Reason) -> None:
        """Take over the connections of a role that has ended, and dismiss those that cannot be resumed.

        ``heard_at`` is the time at which the leader last heard this peer, or the role's reason to close them all.
        """
        if not self._config.keep_connections or self._stopped:
            return
        parked = ParkedService(ended)
        parked.outputs.append(self._ports.send)
        parked.reasons[Reason.CONNECTING] = len(ended.connecting)
        refusal = self._check_role() or (heard_at if isinstance(heard_at, Reason) else None)
        if ended.throttle is not None:
            ended.throttle.clear()
        for client in list(ended.clients.values()):
            if reason := refusal or find_obstacle(ended, client):
                parked.reasons[reason] += 1
                self._ports.dismiss((client,))
            else:
                adopt(parked, client, ended)
        if not parked.clients:
            _report(parked, [])
            return
        assert self.moves is not None
        assert not isinstance(heard_at, Reason)
        tick_s, sync_limit_s = self._timeouts.tick_s, self._timeouts.sync_limit_s
        deadline_for = partial(parking_deadline, trio.current_time(), heard_at, tick_s, sync_limit_s)
        by_timeout = sorted(parked.clients.values(), key=lambda client: -client.timeout_ms)
        self._parking = _Parking(parked, self.moves, self._members.committed, deadline_for, by_timeout)
        parked.db.applier.on_applied = parked.on_applied
        self._timer.cancel(reason="connections were parked")

    def _check_role(self) -> Reason | None:
        if not self.enabled:
            return Reason.ORACLE
        if self.moves is None:
            return Reason.UNSUPPORTED
        if self.moves.report is None:
            return Reason.MISSED_MOVE
        if self._members.pending or self._config.my_id not in self._members.committed.members:
            return Reason.MEMBERSHIP
        return None

    def _expire(self) -> float:
        """Dismiss the connections whose deadline has passed, and return the next deadline."""
        if (parking := self._parking) is None:
            return math.inf
        now = trio.current_time()
        while parking.by_timeout:
            if (deadline := parking.deadline_for(parking.by_timeout[-1].timeout_ms / 1000)) > now:
                return deadline
            self._dismiss(parking.service, [parking.by_timeout.pop()], Reason.DEADLINE)
        self._finish(parking.service, [])
        return math.inf

    async def close(self, reason: Reason) -> None:
        """Close all parked connections without sending their output, also when cancelled."""
        self._dismiss_all(reason)
        await self._ports.drop_dismissed()

    def _dismiss_all(self, reason: Reason) -> None:
        if self._parking is not None:
            parked = self._parking.service
            self._dismiss(parked, list(parked.clients.values()), reason)
            self._finish(parked, [])

    def _dismiss(self, parked: ParkedService, clients: Collection[ClientState], reason: Reason) -> None:
        for client in clients:
            parked.give_up(client, reason)
        self._ports.dismiss(clients)

    def _finish(self, parked: ParkedService, kept: Collection[ClientState]) -> None:
        self._parking = parked.db.applier.on_applied = None
        self._timer.deadline = math.inf
        _report(parked, kept)

    async def resume(self, service: Service, *, admits: bool) -> None:
        """Pass the parked connections to the ``service`` of a new role, before it has handled any handshake."""
        batch, began = 0, trio.current_time()
        for client in self._transfer(service, admits=admits):
            resume(service, client)
            batch += 1
            if batch >= RESUME_BATCH or trio.current_time() >= began + RESUME_SLICE_S:
                service.flush()
                await trio.lowlevel.checkpoint()
                batch, began = 0, trio.current_time()
        if batch:
            service.flush()

    def _transfer(self, service: Service, *, admits: bool) -> Iterable[ClientState]:
        """Let ``service`` adopt the connections that can be resumed, return them, and dismiss the others."""
        self._expire()  # This process may have been paused.
        if (parking := self._parking) is None:
            return ()
        parked, moves, members = parking.service, self.moves, self._members
        if reason := check_resumption(
            parking.moves,
            moves,
            admits=admits,
            has_same_members=members.committed == parking.config and not members.pending,
            has_same_history=_has_applied_epoch(parked, parking.moves.epoch),
        ):
            self._dismiss_all(reason)
            return ()
        assert moves is not None
        parked.audit_answered_writes()
        kept = []
        for client in list(parked.clients.values()):
            if reason := Reason.MOVED if client.session in moves.sessions else find_obstacle(parked, client):
                self._dismiss(parked, [client], reason)
            else:
                adopt(service, client, parked)
                kept.append(client)
        self._finish(parked, kept)
        return kept


def _has_applied_epoch(parked: ParkedService, epoch: int) -> bool:
    """Return whether the tree of ``parked`` is in use and intact, and has applied all logged writes of ``epoch``."""
    db = parked.db
    pending = [zxid for zxid, _ in db.committed_log.unapplied()[:1]]
    if db.applier.unfinished is not None:
        pending.append(db.applier.unfinished.txn.header.zxid)
    return db.tree is parked.tree and not db.digests.diverged and all(zxid_epoch(zxid) > epoch for zxid in pending)


def _report(parked: ParkedService, kept: Collection[ClientState]) -> None:
    closed = {reason.value: count for reason, count in parked.reasons.most_common() if count}
    parked.stats.connections_kept += len(kept)
    parked.stats.connections_not_kept += sum(closed.values())
    resubmitted = sum(entry[0] in WRITES for client in kept for entry in client.waiting)
    parked.events.emit(ConnectionsKept(kept=len(kept), closed=closed, resubmitted=resubmitted))
