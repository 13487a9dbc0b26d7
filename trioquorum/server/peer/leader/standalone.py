"""The standalone server (ZooKeeper: ZooKeeperServerMain)."""

from typing import Final

import trio

from trioquorum.errors import (
    CorruptLog,
    NotHandedOver,
    NotRestored,
    StorageError,
)
from trioquorum.events import Established
from trioquorum.server.peer.clients.slices import run_slices
from trioquorum.server.peer.context import PeerContext
from trioquorum.server.peer.leader.containers import sweep
from trioquorum.server.peer.leader.handover import POLL_S
from trioquorum.server.pipeline.leader import LeaderService
from trioquorum.server.storage.advice import Diagnosis, Remedy
from trioquorum.server.storage.provenance import INITIALIZE_MARKER, alone
from trioquorum.system.platforms.processes import shell_quote
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.zxid import epoch_start_zxid, zxid_counter, zxid_epoch
from trioquorum.zab.handshake import EPOCH_MAX
from trioquorum.zab.leader import Leader
from trioquorum.zab.standing import find_former_voters

FORK_EPOCHS: Final = 10_000
"""How far data of unknown provenance skips ahead, so that the ensemble that wrote it does not reach the same zxids."""


async def run_standalone(context: PeerContext) -> None:
    """Serve as a standalone server until cancelled, starting a new epoch whenever the zxids run out.

    Raises:
        StorageError: the data directory is empty and is not trusted to be new, or part of the data is missing.
    """
    if context.db.vote_zxid < 0:
        raise StorageError(
            f"the data directory is empty and db.autocreate is off; if it is a new one, "
            f"create the file {INITIALIZE_MARKER} in "
            f"{context.config.data_log_dir}, otherwise restore the data"
        )
    db, epochs, guard = context.db, context.epochs, context.history_guard
    _check_data(context)
    if zxid_epoch(db.last_zxid) and not (db.origin.lists or db.origin.rolled_back):
        # The data may be a copy of a member's, whose ensemble continues this history.
        guard.found_cluster()
        await _begin_epoch(context, FORK_EPOCHS)
    elif db.origin.rolled_back or not guard.complete or not db.completeness.force_sync:
        if not db.origin.lists:
            guard.found_cluster()  # Other servers may have been restored from the same backup.
        await _begin_epoch(context)  # Clients may have seen the zxids that would come next.
    elif epochs.current > zxid_epoch(db.last_zxid):
        guard.prepare_to_lead(epochs.current)
        guard.established(epochs.current, leader=None)
        db.begin_epoch(epoch_start_zxid(epochs.current))
    else:
        guard.prepare_to_lead(0)
    await context.members.record_established(epochs.current, db.durable_zxid, alone(context.config.my_id))
    while True:
        if zxid_counter(db.last_zxid) >= context.config.limits.epoch_txns_max or epochs.accepted > epochs.current:
            await _begin_epoch(context)
        await _serve(context)
        await context.log_writer.end_role()
        context.db.fast_forward()


def _check_data(context: PeerContext) -> None:
    """Raise ``StorageError`` if the data is incomplete, or is that of an ensemble's member."""
    db, members = context.db, context.members
    arguments = shell_quote(str(context.config.data_dir))
    if voters := find_former_voters((*db.origin.lists, members.committed, members.last_seen)):
        problem = f"this data belongs to an ensemble of the servers {voters}, but none is configured"
        raise StorageError(Diagnosis(problem, Remedy.LEAVE_ENSEMBLE, arguments=arguments))
    if (loss := db.completeness.loss) is not None and not loss.usable:
        remedy = Remedy.RESTORE_OR_START_EMPTY_ALONE if db.untouched else Remedy.RECOVER_ALONE
        raise CorruptLog(Diagnosis(loss.reason, remedy, arguments=arguments))


async def _begin_epoch(context: PeerContext, ahead: int = 1) -> None:
    """Start a later epoch, which is made durable before it is used."""
    epoch = min(context.history_guard.epoch_to_exceed() + ahead, EPOCH_MAX)
    await context.epochs.set_accepted(epoch)
    context.history_guard.prepare_to_lead(epoch)
    await context.history_guard.accept_own_history(epoch, alone(context.config.my_id))
    context.history_guard.established(epoch, leader=None)
    context.db.begin_epoch(epoch_start_zxid(epoch))


class StandaloneTerm:
    """The ``Term`` of a standalone server."""

    def __init__(self, context: PeerContext, service: LeaderService) -> None:
        self.tree: DataTree | None = None
        self._context = context
        self._service = service
        self._resigned = trio.Event()

    async def hand_over(self, to: int | None, *, leaves: bool) -> int:
        """Refuse the handover: there is no other peer."""
        del to, leaves
        await trio.lowlevel.checkpoint()
        raise NotHandedOver("this is a standalone server, so no other server can lead")

    async def restore(self, tree: DataTree) -> int:
        """See ``Leadership.restore``."""
        await trio.lowlevel.checkpoint()
        if self.tree is not None or self._service.exhausted:
            raise NotRestored("a new epoch is about to begin; try again")
        self._service.machine.accepts_proposals = False
        self.tree = tree
        self._resigned.set()
        return self._service.last_proposed + 1

    def serves(self, tree: DataTree) -> bool:
        """See ``Term``."""
        return self._context.db.tree is tree

    async def run(self) -> None:
        """Wait for a restore request, then drain the outstanding proposals and install the restored tree."""
        await self._resigned.wait()
        assert self.tree is not None
        context, service = self._context, self._service
        while service.machine.outstanding or context.db.last_logged != service.last_proposed:
            service.flush()
            await trio.sleep(POLL_S)
        await context.history_guard.restore(self.tree, service.last_proposed + 1)


async def _serve(context: PeerContext) -> None:
    """Serve until the epoch's zxids are exhausted or a tree is restored.

    Clients must then reconnect. Their sessions survive if the tree contains them.
    """
    my_id, last_zxid = context.config.my_id, context.db.last_zxid
    machine = Leader(my_id, alone(my_id), epoch=zxid_epoch(last_zxid))
    service = context.leader_service(machine, last_zxid, standalone=True)
    service.start()
    context.events.emit(Established(role="standalone", leader=my_id, epoch=zxid_epoch(last_zxid), zxid=last_zxid))
    term = StandaloneTerm(context, service)
    with context.watching_flushes(service.logged), context.leadership.held(term):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(context.clients.serve, service, name="clients")
            nursery.start_soon(context.snapshot_scheduler.run, name="snapshots")
            guard = context.history_guard
            nursery.start_soon(guard.record_progress, context.epochs.current, alone(my_id), name="origin file")
            nursery.start_soon(sweep, context, service, name="containers")
            nursery.start_soon(run_slices, service, service.sliced_apply, name="large transactions")
            nursery.start_soon(run_slices, service, service.slow_answers, name="large replies")
            nursery.start_soon(run_slices, service, service.preparing, name="large requests")
            nursery.start_soon(_tick, context, service, nursery.cancel_scope, name="session expiry")
            await term.run()
            nursery.cancel_scope.cancel(reason="another tree was restored")


async def _tick(context: PeerContext, service: LeaderService, term: trio.CancelScope) -> None:
    """Expire sessions every tick, and end the term when the epoch's zxids are exhausted."""
    while True:
        await trio.sleep(context.timeouts.tick_s)
        if service.exhausted:
            term.cancel(reason="a new epoch begins")
        service.expire()
