"""On asyncio, the program's code gets one ``CancelledError``, however many reasons to stop it coincide."""

import asyncio
import importlib.util
from contextlib import suppress
from functools import partial
from itertools import permutations, product

import anyio
import pytest

from tests.kit.samples import sample
from trioquorum.client import SessionExpiredError, connect_tcp
from trioquorum.client.recipes import Election, Lock, Members, MultiLock, Partition, Queue, current_lock

pytestmark = pytest.mark.realtime

SOON_S = 20
LOOPS = ("asyncio", *(["uvloop"] if importlib.util.find_spec("uvloop") else []))
OWN = {"cancel", "timeout"}


def run(loop, main):
    async def bounded():
        async with asyncio.timeout(10 * SOON_S):
            await main()

    anyio.run(bounded, backend_options={"use_uvloop": loop == "uvloop"})


def lapse(client):
    client.shared_session.lease.lose_holds("the lease has lapsed")


class Scene:
    """One piece of work under a recipe, and the ways to stop it."""

    def __init__(self, client, other, path, style):
        self.client, self.other, self.path, self.style = client, other, path, style
        self.election = Election(client, path)
        self.started, self.cleaning, self.may_finish, self.ended = (asyncio.Event() for _ in range(4))
        self.cancellations, self.tasks = 0, []

    async def wait(self, event):
        try:
            await event.wait()
        except asyncio.CancelledError:
            self.cancellations += 1
            raise

    async def clean_up(self):
        self.cleaning.set()
        try:
            await self.wait(self.may_finish)
        finally:
            self.ended.set()

    async def with_finally(self):
        self.started.set()
        try:
            await self.wait(asyncio.Event())
        finally:
            await self.clean_up()  # noqa: ASYNC102

    async def work(self, _=None):
        if self.started.is_set():
            await asyncio.Event().wait()
        elif self.style == "gather":
            await asyncio.gather(self.with_finally())
        elif self.style == "child task":
            child = asyncio.create_task(self.with_finally())
            await child
        elif self.style == "failing cleanup":
            try:
                await self.with_finally()
            finally:
                current_lock().check()
        else:
            await self.with_finally()

    async def block(self):
        async with Lock(self.client, self.path):
            await self.work()

    async def multilock(self):
        async with MultiLock(self.client, [f"{self.path}/a", f"{self.path}/b"]):
            await self.work()

    async def nested(self):
        async with Members(self.client, f"{self.path}-members").joined(), Lock(self.client, f"{self.path}-outer"):
            await self.block()

    async def election_run(self):
        await self.election.run(self.work)

    async def decorator(self):
        async with self.election as candidacy:
            while not candidacy.is_leader:
                await candidacy.changed()
            await candidacy.leader_only(self.work)()

    async def partition(self):
        await Partition(self.client, self.path, ["item"], name="second").run(self.work)

    async def queue(self):
        await (queue := Queue(self.client, self.path)).put(b"")
        await queue.run(self.work)

    async def program(self, recipe):
        async with asyncio.timeout(None) as self.timeout:
            await getattr(self, recipe)()

    def trigger(self, cause, recipe):
        if cause == "loss":
            lapse(self.client)
        elif cause == "cancel":
            self.task.cancel()
        elif cause == "timeout":
            self.timeout.reschedule(0)
        elif cause == "close":
            self.tasks.append(asyncio.create_task(self.client.close()))
        elif recipe == "partition":
            self.tasks.append(asyncio.create_task(self.other.create(f"{self.path}/party/0-first", ephemeral=True)))
        else:
            self.tasks.append(asyncio.create_task(self.election.close()))

    async def play(self, recipe, first, second, *, at_once):
        self.task = asyncio.create_task(self.program(recipe))
        await self.started.wait()
        self.trigger(first, recipe)
        if not at_once:
            await self.cleaning.wait()
        self.trigger(second, recipe)
        await self.cleaning.wait()
        for _ in range(8):  # A second cancellation would arrive within these round trips.
            await self.other.exists("/")
        assert (self.cancellations, self.ended.is_set()) == (1, False)
        self.may_finish.set()
        await self.ended.wait()
        causes = {first, second}
        if causes == {"loss", "handover"} and recipe == "partition":
            self.task.cancel()
            causes.add("cancel")
        await asyncio.wait([self.task, *self.tasks])
        outcome = asyncio.CancelledError if self.task.cancelled() else type(self.task.exception())
        expected = {asyncio.CancelledError if "cancel" in causes else TimeoutError} if causes & OWN else set()
        if not expected or "close" in causes:  # A recipe that fails in the background takes precedence.
            expected.add(SessionExpiredError)
        assert (outcome in expected, self.task.cancelling()) == (True, int("cancel" in causes)), outcome


HANDOVERS = ("election_run", "decorator", "partition")
RECIPES = ("block", "multilock", "nested", "queue", *HANDOVERS)
CASES = list(product(RECIPES, ("finally", "gather", "child task", "failing cleanup"), LOOPS))


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "style", "loop"), sample(CASES, quick=[("election_run", "failing cleanup", "asyncio")], long=5)
)
def test_coinciding_causes_cancel_once(recipe, style, loop, server, path):
    async def main():
        causes = ["loss", "close", *sorted(OWN), *(["handover"] if recipe in HANDOVERS else [])]
        async with connect_tcp(server.hosts) as other:
            for number, ((first, second), at_once) in enumerate(product(permutations(causes, 2), (True, False))):
                # asyncio itself delivers a later cancellation of the program, unless the work has its own task.
                is_merged = at_once and style != "child task" and style != "gather" and second == "cancel"
                if {first, second} == OWN or (second in OWN and recipe != "partition" and not is_merged):
                    continue
                client = await connect_tcp(server.hosts).start()
                try:
                    await Scene(client, other, f"{path}-{number}", style).play(recipe, first, second, at_once=at_once)
                except BaseException as error:
                    error.add_note(f"{first}, then {second}, {at_once=}")
                    raise
                await client.close()

    run(loop, main)


async def inner_timeout(client):
    """The loss comes while the block handles a cancellation that does not end it."""
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            try:
                await asyncio.Event().wait()
            finally:
                lapse(client)
                await asyncio.sleep(0.01)  # noqa: ASYNC102


async def swallowed_cancellation(client):
    """``Task.cancelling`` stays too high."""
    asyncio.current_task().cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    lapse(client)


async def anyio_shield(client):
    with anyio.CancelScope(shield=True):
        lapse(client)
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("prelude", [inner_timeout, swallowed_cancellation, anyio_shield])
def test_a_deferred_cancellation_arrives_at_the_next_await(prelude, loop, server, path):
    async def hold(steps):
        async with connect_tcp(server.hosts) as client, Lock(client, path):
            await prelude(client)
            steps.append("prelude")
            await asyncio.sleep(0)
            steps.append("continued")

    async def main():
        holder = asyncio.create_task(hold(steps := []))
        with pytest.raises(SessionExpiredError):
            await holder
        assert steps == ["prelude"]

    run(loop, main)


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("thread_checks", [False, True])
def test_a_loss_during_to_thread_does_not_interrupt_the_cleanup(thread_checks, loop, server, path):
    def work(handle, event_loop, client):
        async def lose():
            lapse(client)

        asyncio.run_coroutine_threadsafe(lose(), event_loop).result(SOON_S)
        if thread_checks:
            handle.check()

    async def hold(steps):
        async with connect_tcp(server.hosts) as client, Lock(client, path) as handle:
            try:
                await handle.to_thread(work, handle, asyncio.get_running_loop(), client)
            finally:
                await asyncio.sleep(0.01)  # noqa: ASYNC102
                steps.append("cleaned up")

    async def main():
        holder = asyncio.create_task(hold(steps := []))
        with pytest.raises(SessionExpiredError):
            await holder
        assert steps == ["cleaned up"]

    run(loop, main)


@pytest.mark.parametrize("loop", LOOPS)
def test_a_block_that_ends_before_its_cancellation_leaves_none_behind(loop, server, path):
    async def main():
        async with connect_tcp(server.hosts) as client:
            with pytest.raises(SessionExpiredError):
                async with Lock(client, path):
                    lapse(client)
            await asyncio.sleep(0.01)
            assert asyncio.current_task().cancelling() == 0

    run(loop, main)


@pytest.mark.parametrize("recipe", ["election_run", "multilock"])
def test_work_that_catches_its_cancellation_gets_no_other_and_is_not_restarted(recipe, server, path):
    async def work(scene, _=None):
        scene.started.set()
        with suppress(asyncio.CancelledError):
            await scene.wait(asyncio.Event())
        await scene.clean_up()

    async def main():
        async with connect_tcp(server.hosts) as client, connect_tcp(server.hosts) as other:
            scene = Scene(client, other, path, None)
            scene.work = partial(work, scene)
            await scene.play(recipe, "loss", "handover", at_once=False)

    run("asyncio", main)


def test_cleanup_cannot_write_or_wait_once_the_znode_is_gone(server, client, path):
    """The recipes must not retry a refused call forever, and the release of an inner lock must not be refused."""

    async def hold(holder):
        async with Lock(holder, path) as handle, Lock(holder, f"{path}-inner"):
            client.delete(handle.path)
            try:
                await asyncio.Event().wait()
            finally:
                for call in (partial(Queue(holder, path).put, b""), partial(holder.create, f"{path}-stale")):
                    with pytest.raises(SessionExpiredError):
                        await call()  # noqa: ASYNC102

    async def main():
        async with connect_tcp(server.hosts) as holder:
            with pytest.raises(SessionExpiredError):
                await hold(holder)
            async with Lock(holder, f"{path}-inner", timeout=SOON_S):
                assert await holder.exists(f"{path}-stale") is None

    run("asyncio", main)


@pytest.mark.parametrize("cause", ["loss", "close"])
def test_a_queue_job_that_catches_its_cancellation_is_delivered_again(cause, server, client, path):
    async def consume(queue, started):
        async with queue.taken():
            started.set()
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    async def main():
        async with connect_tcp(server.hosts) as consumer:
            await (queue := Queue(consumer, path)).put(b"job")
            task = asyncio.create_task(consume(queue, started := asyncio.Event()))
            await started.wait()
            lapse(consumer) if cause == "loss" else await consumer.close()
            with pytest.raises(SessionExpiredError):
                await task

    run("asyncio", main)
    assert len(client.get_children(f"{path}/entries")) == 1
