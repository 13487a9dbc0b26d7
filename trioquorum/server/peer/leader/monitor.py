"""Collects the evidence for ``zab/leader_placement.py`` during one leader term, and acts on its verdict."""

from contextlib import suppress
from typing import Final

import trio

from trioquorum.errors import NotHandedOver, RoleEnded
from trioquorum.events import LeaderIsFar, LeaderIsSlow, LeaderLacksCapacity, OwnLogHangs
from trioquorum.server.peer.context import PeerContext
from trioquorum.server.peer.leader.handover import HandoverDriver
from trioquorum.server.peer.learner_master.handler import LearnerPort
from trioquorum.zab.leader import Leader
from trioquorum.zab.leader_placement import (
    Delay,
    LeaderReport,
    LogReport,
    QuerySchedule,
    Trouble,
    Verdict,
    avoidable_delay,
    decide,
    delay_limit,
    time_to_quorum,
)

TURNS_PER_PING: Final = 4
"""The turns of the leader's event loop that a ping and its reply may wait for. That time is not a delay of the link."""


class LeaderMonitor:
    """Hands over when only the leader is degraded. A healthy leader sends no packet and runs no timer for this."""

    def __init__(self, context: PeerContext, port: LearnerPort, machine: Leader, driver: HandoverDriver) -> None:
        self._context = context
        self._port = port
        self._machine = machine
        self._driver = driver
        self._schedule = QuerySchedule()
        self._ticks = 0.0
        self._trouble: Trouble | None = None  # the one that ``run`` is handling
        self._scope = trio.CancelScope()

    def observe(self, ticks: float) -> None:
        """Check this leader at a heartbeat, ``ticks`` after the term began. A more urgent trouble ends a query."""
        self._ticks = ticks
        trouble = self._schedule.observe(ticks, self._report())
        if trouble is None or self._driver.in_progress or (self._trouble is not None and self._trouble <= trouble):
            return
        self._trouble = trouble
        self._scope.cancel(reason="the leader has a new trouble")
        if trouble is Trouble.HUNG_LOG:  # Reported at once, because this heartbeat may also find the quorum lost.
            log = self._context.log
            self._context.events.emit(OwnLogHangs(duration_ms=log.pending_ms, waiting_bytes=log.waiting_bytes))

    async def run(self) -> None:
        """Handle each trouble that ``observe`` finds, until cancelled.

        Raises:
            RoleEnded: this leader's log hangs and blocks all writes, and no follower can take over.
        """
        self._context.health.leads = True
        try:
            while True:
                with trio.CancelScope() as self._scope:
                    if (trouble := self._trouble) is not None:
                        await self._handle(trouble)
                        if self._trouble is trouble:
                            self._trouble = None
                    await trio.sleep_forever()
        finally:
            self._context.health.leads = False

    async def _handle(self, trouble: Trouble) -> None:
        try:
            verdict = await self._consult_followers(trouble)
            if verdict is Verdict.STEP_DOWN:
                raise RoleEnded("this peer's log is stalled, which blocks writes, and no follower can take over")
            if isinstance(verdict, int):
                self._explain_handover(trouble, verdict)
                with suppress(NotHandedOver):
                    await self._driver.hand_over(verdict, leaves=trouble is Trouble.HUNG_LOG, degraded=True)
        finally:
            self._driver.quorum_rtt_s = 0.0
            self._schedule.postpone(self._ticks, trouble)

    async def _consult_followers(self, trouble: Trouble) -> int | Verdict:
        """Query the followers, unless this leader must step down whatever they reply, and return the verdict."""
        driver, leader = self._driver, self._report()
        await trio.lowlevel.checkpoint()
        if decide(trouble, leader, None) is Verdict.STEP_DOWN:
            return Verdict.STEP_DOWN
        if trouble is Trouble.SLOW:
            # A query makes the followers measure their links, so only their second replies are current.
            driver.quorum_rtt_s = leader.delay.quorum_s
            await driver.query_followers(lambda: True)
            await trio.sleep(leader.tick_s / 10)

        def judge() -> int | Verdict:
            return decide(trouble, self._report(ignores_outages=True), driver.replies())

        await driver.query_followers(lambda: isinstance(judge(), int))
        return judge()

    def _report(self, *, ignores_outages: bool = False) -> LeaderReport:
        context, machine, log = self._context, self._machine, self._context.log
        followers = [it for it in self._port.handlers.values() if it.synced and it.participant]
        rtts = {it.sid: it.ping_rtt_s for it in followers}
        if ignores_outages:
            rtts = {it.sid: it.late_pings.discount_outage(trio.current_time(), rtts[it.sid]) for it in followers}
        shortage = "disk space" if context.disk_space.nearly_full else "memory" if context.options.growth.closed else ""
        return LeaderReport(
            my_id=context.config.my_id,
            config=machine.config,
            tick_s=context.timeouts.tick_s,
            sync_limit_s=context.timeouts.sync_limit_s,
            synced=frozenset(rtts),
            reconfigures=machine.last_seen is not machine.config,
            log=LogReport(log.pending_ms / 1000, log.batch_bytes, log.half_full, not log.has_capacity),
            shortage=shortage,
            delay=self._delay(time_to_quorum(machine.config, context.config.my_id, rtts)),
            recent_handovers=context.members.succession.degraded_handovers,
            failed_successors=context.retry_policy.failed_successors(trio.current_time()),
        )

    def _delay(self, quorum_s: float | None) -> Delay:
        """Return this leader's delay. It counts as zero without a quorum, and if all peers share one process."""
        if quorum_s is None or self._context.shares_process:
            return Delay()
        health, now = self._context.health, trio.current_time()
        quorum_s = max(0.0, quorum_s - TURNS_PER_PING * health.busy_lag_s)
        return Delay(quorum_s, health.pauses.recurring(now), health.slow_flushes.recurring(now))

    def _explain_handover(self, trouble: Trouble, successor: int) -> None:
        emit, leader = self._context.events.emit, self._report()
        if trouble is Trouble.NO_CAPACITY:
            emit(LeaderLacksCapacity(resource=leader.shortage, successor=successor))
        elif trouble is Trouble.SLOW:
            delay = avoidable_delay(leader, self._driver.replies())
            pause_ms, flush_ms = round(1000 * delay.pause_s), round(1000 * delay.flush_s)
            # A full log queue stops the reads from learners, and so delays ping replies by several flushes. A burst
            # fills the queue of a fast disk too, but its flushes are too short to explain the delay.
            last_ms = round(self._context.log.flushes.last)
            if leader.log.half_full and last_ms / 1000 >= delay_limit(leader.tick_s) / 10:
                flush_ms = max(flush_ms, last_ms)
            if pause_ms or flush_ms:
                emit(LeaderIsSlow(standstill_ms=pause_ms, flush_ms=flush_ms, successor=successor))
            else:
                emit(LeaderIsFar(quorum_ms=round(1000 * delay.quorum_s), successor=successor))
