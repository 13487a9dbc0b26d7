"""Persists and activates the reconfigurations that a leader proposes (quorum-protocol §19)."""

import trio

from trioquorum.errors import (
    RoleEnded,
)
from trioquorum.server.metrics.backups import is_backup
from trioquorum.server.peer.context import FINAL_REPLY_GRACE_S, PeerContext
from trioquorum.server.peer.learner_master.handler import LearnerPort
from trioquorum.server.pipeline.leader import LeaderService
from trioquorum.zab.reconfig import keeps_address


class ReconfigDriver:
    """Persists the reconfigurations of one term, between the steps of ``zab/leader.py`` (quorum-protocol §19).

    The proposed configuration is on disk before it can be committed, and the decided one before its commit is
    announced. Only ``LeaderService.activate`` commits it, and it is called after both writes.
    """

    def __init__(self, context: PeerContext, port: LearnerPort) -> None:
        self._context = context
        self._port = port
        self._wakeup = trio.Event()

    def wake(self) -> None:
        """Signal that a reconfiguration was proposed or decided."""
        self._wakeup.set()

    async def run(self, service: LeaderService) -> None:
        """Persist and activate reconfigurations until cancelled.

        Raises:
            RoleEnded: the new configuration has another leader, or changes this leader's address.
        """
        machine = service.machine
        members = self._context.members
        while True:
            await self._wakeup.wait()
            self._wakeup = trio.Event()
            if members.state.supersedes_last_seen(machine.last_seen):
                await members.propose(machine.last_seen)
            if machine.decided is not None:
                await self._activate(service)

    async def _activate(self, service: LeaderService) -> None:
        machine, my_id = service.machine, self._context.config.my_id
        old, new = machine.config, machine.decided
        assert new is not None
        ends = await self._context.members.activate(new, my_id, machine.designated)
        service.activate()
        if ends or not keeps_address(my_id, old, new):
            await self._drain_learners()
            raise RoleEnded(f"configuration {new.version:#x} is led by peer {machine.designated}")

    async def _drain_learners(self) -> None:
        """Wait for the last client replies to be sent, and for learners to receive the activation and disconnect."""
        await trio.sleep(FINAL_REPLY_GRACE_S)
        with trio.move_on_after(self._context.timeouts.half_tick_s):
            await trio.lowlevel.checkpoint()
            while not all(map(is_backup, self._port.handlers)):
                await self._port.departures.park()
        await trio.lowlevel.checkpoint()
