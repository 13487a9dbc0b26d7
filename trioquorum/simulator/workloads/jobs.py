"""The jobs workload: consumers with a limit of deliveries meet jobs that fail, or that cost them their session.

The committed history must show every job in exactly one place, the entries or the dead letters, until a consumer has
finished it or an operator has discarded it. After a failure, a consumer must pause before its next job, unless it has
lost its session or is stopped.
"""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import ClassVar, Final

import trio

from trioquorum.client import Client
from trioquorum.client.recipes import Queue, current_lock, delivery_count
from trioquorum.client.recipes.queue_backoff import PAUSE_S_MIN
from trioquorum.client.tasks import task_group
from trioquorum.errors import TimedOut
from trioquorum.invariants import invariant
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.model import parent
from trioquorum.simulator.workloads.base import Workload, WorkloadContext
from trioquorum.wire.records import EventType

QUEUE: Final = "/jobs"
ENTRIES: Final = f"{QUEUE}/entries"
DEAD: Final = f"{QUEUE}/dead"
DELIVERIES_MAX: Final = 2
TIMEOUT_MS: Final = 4_000
STEP_TIMEOUT_S: Final = 10.0
CONSUME_S_MAX: Final = 4.0
CLOCK_TOLERANCE_S: Final = 0.001

ONE_PLACE: Final = "a job is in exactly one place until it is finished or discarded"

FAILING_SHARE: Final = 0.4
CRASH_SHARE: Final = 0.15
"""Fraction of the deliveries of a failing job in which its consumer is cut off until it loses the job."""


class JobFailed(Exception):
    """The failure of a job in this workload."""


@dataclass
class _Consumer:
    """One call of ``Queue.run``, and the pause that its latest failures require in the session ``session``."""

    name: str
    client: Client
    failures: int = 0
    session: int = 0
    resume_at: float = 0.0


class Jobs(Workload):
    """Clients put jobs, consume them until a stop or a cancellation, and put back or discard the dead letters."""

    name = "jobs"
    paths: ClassVar[tuple[str, ...]] = (QUEUE,)

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._failing: set[bytes] = set()
        self._acknowledged: set[bytes] = set()
        self._may_vanish: set[bytes] = set()
        self._failures: Counter[str] = Counter()  # by the path of the claim, which changes when a job is put back
        self._excesses: list[tuple[bytes, int, int]] = []
        self._early_jobs: list[tuple[str, bytes]] = []

    async def _client(self, name: str) -> None:
        await self.work(name, partial(self._take_turn, name), session_timeout_ms=TIMEOUT_MS)

    async def _take_turn(self, name: str, client: Client) -> None:
        self.context.history.latest(name).forgets = True  # A consumer's watch ends with or without a connection.
        consume = partial(self._consume, _Consumer(name, client))
        step = self.rng.choice((self._put, self._put, consume, self._review_dead_letters))
        with trio.move_on_after(STEP_TIMEOUT_S), suppress(TimedOut):
            await step(Queue(client, QUEUE, max_deliveries=DELIVERIES_MAX))
        await trio.lowlevel.checkpoint()

    async def _put(self, queue: Queue) -> None:
        for _ in range(self.rng.randint(1, 3)):
            job = self.unique()
            if self.rng.random() < FAILING_SHARE:
                self._failing.add(job)
            await queue.put(job)
            self._acknowledged.add(job)

    async def _consume(self, consumer: _Consumer, queue: Queue) -> None:
        async def end_later() -> None:
            await trio.sleep(self.rng.uniform(0.0, CONSUME_S_MAX))
            self.rng.choice((queue.stop, queue.stop, tasks.cancel_scope.cancel))()

        async with task_group() as tasks:
            tasks.start_soon(end_later)
            await queue.run(partial(self._process, consumer))

    async def _process(self, consumer: _Consumer, job: bytes) -> None:
        if consumer.session == consumer.client.session and trio.current_time() < consumer.resume_at:
            self._early_jobs.append((consumer.name, job))
        handle, count = current_lock(), delivery_count()
        failures = self._failures[handle.path]
        if not failures < count <= DELIVERIES_MAX:
            self._excesses.append((job, count, failures))
        await self.pause()
        if job not in self._failing:
            self._may_vanish.add(job)
            consumer.failures = 0
            return
        if self.rng.random() >= CRASH_SHARE:
            self._failures[handle.path] += 1
            if not handle.lost:
                pause_s = PAUSE_S_MIN * 2**consumer.failures - CLOCK_TOLERANCE_S
                consumer.session, consumer.resume_at = consumer.client.session, trio.current_time() + pause_s
                consumer.failures += 1
            raise JobFailed(job)
        self.context.isolate(consumer.name)
        try:
            await trio.sleep_forever()
        finally:
            self.context.rejoin(consumer.name)

    async def _review_dead_letters(self, queue: Queue) -> None:
        if letters := await queue.dead_letters():
            letter = self.rng.choice(letters)
            if self.rng.random() < 0.5:
                await queue.put_back(letter)
            else:
                self._may_vanish.add(letter.data)
                await queue.discard(letter)

    def check(self, truth: CommittedHistory) -> None:
        """Check the limit of deliveries, the pauses, and the place of each job after every transaction."""
        invariant(not self._excesses, "no job is delivered beyond its limit", job_count_failures=self._excesses[:3])
        invariant(not self._early_jobs, "a consumer pauses after a failure", consumer_job=self._early_jobs[:3])
        jobs: dict[str, bytes] = {}
        copies: Counter[bytes] = Counter()
        vanished: set[bytes] = set()
        for txn, model in truth.replay():
            changed = set()
            for kind, path in model.apply(txn):
                if parent(path) not in (ENTRIES, DEAD) or kind == EventType.NODE_DATA_CHANGED:
                    continue
                if kind == EventType.NODE_CREATED:
                    jobs[path] = (model.nodes[path].data or b"").rpartition(b"\n")[2]
                copies[jobs[path]] += 1 if kind == EventType.NODE_CREATED else -1
                changed.add(jobs[path])
            for job in sorted(changed):
                facts = {"job": job, "zxid": txn.header.zxid}
                invariant(copies[job] <= 1 and job not in vanished, ONE_PLACE, **facts)
                if not copies[job]:
                    invariant(job in self._may_vanish or job not in self._acknowledged, ONE_PLACE, **facts)
                    vanished.add(job)
        missing = sorted(self._acknowledged - copies.keys())
        invariant(not missing, ONE_PLACE, never_stored=missing[:3])
