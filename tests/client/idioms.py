"""An ordinary program that runs every exclusive recipe at once, and the styles in which its work can be written.

Each call of the work is a *term*, and writes to its recipe's znode.

As a program (``idioms.py BACKEND STYLE HOSTS SESSION_MS``) it prints the state of its terms again and again, and stops
when its standard input is closed.
"""

import asyncio
import json
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import anyio

from tests.client.cells import EXCLUSIVE, Api, run_on, run_without_suspending
from trioquorum.client import ConnectionLoss, RequestFailed, RequestTimeoutError, connect_tcp
from trioquorum.client.recipes import LockHandle
from trioquorum.client.recipes.handles import get_hold

STEP_S = 0.1


class Stopped(BaseException):
    """The program itself ends a thread's work. A queue entry is then delivered again."""


@dataclass(eq=False)
class Term:
    instance: object
    recipe: str
    handle: object
    overlaps: list
    """The terms that had not ended when this one began."""
    zxids: list = field(default_factory=list)
    steps: int = 0
    late_steps: int = 0
    """The steps of a background task after the loss."""
    is_cleaned: bool = False
    is_checkpointed: bool = False
    has_ended: bool = False

    @property
    def api(self):
        return self.instance.api

    async def write(self):
        self.zxids.append((await self.api.do(self.api.client.set(f"/data/{self.recipe}", b""))).mzxid)

    async def pause(self):
        if self.api.backend == "threads" and self.recipe in self.instance.stopped:
            raise Stopped
        await self.api.sleep(STEP_S)
        if self.api.backend != "threads":
            self.instance.unblocked.wait()  # A synchronous call, which takes too long if the test wishes so.
        self.steps += 1

    async def work(self, *, checks=None):
        """Write in a loop. By default only a thread checks its handle, because a task is cancelled."""
        while True:
            await self.pause()
            if self.api.backend == "threads" if checks is None else checks:
                self.handle.check()
            with suppress(ConnectionLoss, RequestTimeoutError):
                await self.write()

    async def compute(self):
        """Pause, and keep the loop busy if the lease is about to lapse, so that the client's timer fires late."""
        await self.pause()
        lease = get_hold(self.handle).lease
        if 0 < lease.expires_at - lease.clock() < 2 * STEP_S:
            time.sleep(2 * STEP_S)  # noqa: ASYNC251

    async def count_late_steps(self):
        while True:
            await asyncio.sleep(STEP_S)
            self.late_steps += bool(get_hold(self.handle).reason)

    async def repeat(self, step):
        """Write after each ``step()``, and ignore refusals, so that only a cancellation ends the loop."""
        try:
            # A stop reaches the work of a Partition a few turns later, because that is a task of its own.
            while not (self.recipe in self.instance.stopped and asyncio.current_task().cancelling()):
                await step()
                with suppress(RequestFailed):
                    await self.write()
            raise asyncio.CancelledError  # The step has swallowed the program's own cancellation.
        finally:
            await self.clean_up()  # noqa: ASYNC102

    async def clean_up(self):
        with shielded_on_trio(self.api):
            await self.api.sleep(STEP_S)
            with suppress(RequestFailed):
                await self.write()
                self.is_checkpointed = True
            await self.api.sleep(STEP_S)
            self.is_cleaned = True


@contextmanager
def shielded_on_trio(api):
    with anyio.CancelScope(shield=True) if api.backend == "trio" else nullcontext():
        yield


async def awaited_finally(term, *, checks=None):
    try:
        await term.work(checks=checks)
    finally:
        await term.clean_up()  # noqa: ASYNC102


async def context_manager(term):
    @asynccontextmanager
    async def consumer():
        try:
            yield
        finally:
            await term.clean_up()  # noqa: ASYNC102

    async with consumer():
        await term.work()


async def task_group(term):
    if term.api.backend == "threads":
        with ThreadPoolExecutor(1) as pool:
            pool.submit(term.handle.run, lambda: run_without_suspending(awaited_finally(term))).result()
    elif term.api.backend == "trio":
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(awaited_finally, term)
    else:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(awaited_finally(term))


async def logging_loop(term):
    try:
        while term.recipe != "partition" or not term.handle.lost:  # An item has no standby, so its work must return.
            await term.pause()
            with suppress(Exception):
                term.handle.check()
                await term.write()
        term.handle.check()
    finally:
        await term.clean_up()  # noqa: ASYNC102


async def wait_for(term):
    await term.repeat(lambda: asyncio.wait_for(term.pause(), 30))


async def cancelled_helper(term):
    async def report_progress():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(2 * STEP_S)  # noqa: ASYNC102

    async def step():
        helper = asyncio.create_task(report_progress())
        try:
            await term.pause()
        finally:
            helper.cancel()
            with suppress(asyncio.CancelledError):
                await helper  # noqa: ASYNC102

    await term.repeat(step)


async def failing_finally(term):
    async def step():
        with suppress(OSError):
            try:
                await term.pause()
            finally:
                raise OSError("cannot close a connection")

    await term.repeat(step)


async def failing_child(term):
    """The group raises the failure of its child instead of the cancellation, and the loop only logs that."""

    async def child():
        try:
            await term.pause()
        except asyncio.CancelledError:  # noqa: ASYNC103
            raise OSError("cannot close a connection") from None  # noqa: ASYNC104

    async def step():
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(child())

    await term.repeat(step)


async def checking_children(term):
    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(2):
                tasks.create_task(term.work(checks=True))
    finally:
        await term.clean_up()  # noqa: ASYNC102


async def catch_then_clean_up(term):
    with suppress(asyncio.CancelledError):
        await term.work()
    await term.clean_up()
    if term.recipe in term.instance.stopped:
        raise asyncio.CancelledError  # A queue entry is consumed unless the program's own cancellation propagates.


async def run_in_gather(body, *children):
    await asyncio.gather(body(), *(child() for child in children))


async def run_in_asyncio_group(body, *children):
    async with asyncio.TaskGroup() as tasks:
        for child in children:
            tasks.create_task(child())
        await body()


async def run_in_anyio_group(body, *children):
    async with anyio.create_task_group() as tasks:
        for child in children:
            tasks.start_soon(child)
        await body()


async def computing_child(run_together, term):
    async def child():
        while True:
            await term.compute()
            term.handle.check()

    try:
        await run_together(term.work, child, term.count_late_steps)
    finally:
        await term.clean_up()  # noqa: ASYNC102


async def computing_body(run_together, term):
    async def body():
        while not term.handle.lost:
            await term.compute()

    try:
        await run_together(body, term.work, term.count_late_steps)
    finally:
        await term.clean_up()  # noqa: ASYNC102


GROUPINGS = {"gather": run_in_gather, "asyncio group": run_in_asyncio_group, "anyio group": run_in_anyio_group}
COMPUTING_STYLES = {
    f"computing {part} in {grouping}": partial(style, run_together)
    for part, style in (("child", computing_child), ("body", computing_body))
    for grouping, run_together in GROUPINGS.items()
}
"""Styles in which one task sees a lapsed lease before the client's timer does, while other tasks work."""

ASYNCIO_STYLES = {
    "wait_for": wait_for,
    "cancelled helper": cancelled_helper,
    "failing finally": failing_finally,
    "failing child": failing_child,
    "checking children": checking_children,
    "catches and cleans up": catch_then_clean_up,
}
ASYNC_STYLES = {"checks its handle": partial(awaited_finally, checks=True)}
STYLES = {
    "finally": awaited_finally,
    "context manager": context_manager,
    "task group": task_group,
    "logging loop": logging_loop,
    "ignores its handle": partial(awaited_finally, checks=False),
}


class Instance:
    """A program with one client, which runs each recipe again whenever it has lost it."""

    def __init__(self, name, style, terms):
        self.name, self.terms = name, terms
        self.style = (STYLES | ASYNC_STYLES | ASYNCIO_STYLES | COMPUTING_STYLES)[style]
        self.stopped, self.elections, self.cancels, self.errors = set(), {}, {}, []
        self.commands, self.unblocked = [], threading.Event()
        self.unblocked.set()

    async def term(self, recipe):
        earlier = [each for each in self.terms[recipe] if not each.has_ended]
        self.terms[recipe].append(term := Term(self, recipe, self.api.r.current_lock(), earlier))
        try:
            await self.style(term)
        finally:
            term.has_ended = True

    async def hold(self, recipe):
        api, path, body = self.api, f"/{recipe}", partial(self.term, recipe)
        if recipe == "election_run":
            self.elections[recipe] = election = api.r.Election(api.client, path)
            await api.do(election.run(api.work(lambda _: body())))
        else:
            await EXCLUSIVE["writer" if recipe == "reader" and self.name != "holder" else recipe](api, path, body)

    async def serve(self, recipe):
        try:
            while recipe not in self.stopped:
                with suppress(RequestFailed):
                    await self.hold(recipe)
                if self.api.backend == "asyncio" and recipe not in self.stopped:
                    assert asyncio.current_task().cancelling() == 0
                await self.api.sleep(STEP_S)
        except Exception as error:  # noqa: BLE001 - reported by the test
            self.errors.append(error)

    async def serve_until_cancelled(self, recipe):
        if self.api.backend == "asyncio":
            self.cancels[recipe] = (task := asyncio.create_task(self.serve(recipe))).cancel
            await asyncio.wait([task])
            if recipe not in self.stopped:
                self.errors.append(f"{recipe} raised a cancellation that nobody sent")
        else:
            with anyio.CancelScope() as scope:
                self.cancels[recipe] = scope.cancel
                await self.serve(recipe)

    def serve_in_thread(self, recipe):
        with suppress(Stopped):
            run_without_suspending(self.serve(recipe))

    async def stop(self, recipe):
        if recipe not in self.stopped:
            self.stopped.add(recipe)
            self.cancels.get(recipe, int)()

    async def main(self, api):
        self.api, api.name = api, self.name
        if api.backend == "threads":
            with ThreadPoolExecutor(3 * len(EXCLUSIVE)) as pool:
                jobs = [pool.submit(self.serve_in_thread, each) for each in EXCLUSIVE]
                await self.follow_commands(lambda work: jobs.append(pool.submit(run_without_suspending, work())))
                api.client.close()
            self.errors += filter(None, (each.exception() for each in jobs))
        else:
            async with anyio.create_task_group() as tasks:
                for recipe in EXCLUSIVE:
                    tasks.start_soon(self.serve_until_cancelled, recipe)
                await self.follow_commands(tasks.start_soon)

    async def follow_commands(self, start):
        while self.commands[:1] != [None]:
            if self.commands:
                start(self.commands.pop(0))
            else:
                await self.api.sleep(STEP_S)
        for recipe in EXCLUSIVE:
            await self.stop(recipe)

    def request_exit(self):
        self.unblocked.set()
        self.commands.append(None)

    def block_loop(self):
        """Block the client's event loop until ``unblocked`` is set."""
        self.unblocked.clear()
        if self.api.backend == "threads":
            self.api.client._shared.running().call_soon(self.unblocked.wait)

    def call(self, method):
        async def command():
            await self.api.do(method())

        self.commands.append(command)

    @contextmanager
    def running(self, backend, hosts, **options):
        async def on_uvloop():
            async with connect_tcp(hosts, **options) as client:
                await self.main(Api("asyncio", client))

        def run():
            if backend == "uvloop":
                anyio.run(on_uvloop, backend_options={"use_uvloop": True})
            else:
                run_on(backend, hosts, self.main, **options)

        (thread := threading.Thread(target=run, daemon=True)).start()
        try:
            yield
        finally:
            self.request_exit()
            thread.join(30)
        assert (thread.is_alive(), self.errors) == (False, [])


class InstanceProcess:
    """The holder in a process of its own, which can be paused. ``terms`` receives copies of its terms."""

    def __init__(self, style, terms):
        self.style, self.terms, self.copies = style, terms, {}

    def copy_terms(self):
        for line in self.process.stdout:
            for key, recipe, token, overlaps, state in json.loads(line):
                if key not in self.copies:
                    earlier = [self.copies[each] for each in overlaps]
                    self.copies[key] = Term(self, recipe, LockHandle(recipe, token), earlier)
                    self.terms[recipe].append(self.copies[key])
                vars(self.copies[key]).update(state)

    def request_exit(self):
        self.process.stdin.close()

    @contextmanager
    def running(self, backend, hosts, session_timeout_ms):
        command = [sys.executable, "-m", __name__, backend, self.style, hosts, str(session_timeout_ms)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, cwd=Path(__file__).parents[2], **pipes) as self.process:
            (thread := threading.Thread(target=self.copy_terms, daemon=True)).start()
            try:
                yield
                self.request_exit()
                assert self.process.wait(30) == 0
            finally:
                self.process.kill()
                thread.join(30)


def run_as_program(backend, style, hosts, session_ms):
    def describe(term):
        state = {"zxids": term.zxids, "is_cleaned": term.is_cleaned, "has_ended": term.has_ended}
        return id(term), term.recipe, term.handle.fencing_token, list(map(id, term.overlaps)), state

    def print_terms():
        sys.stdout.write(json.dumps([describe(term) for found in terms.values() for term in tuple(found)]) + "\n")
        sys.stdout.flush()

    terms = {recipe: [] for recipe in EXCLUSIVE}
    (reader := threading.Thread(target=sys.stdin.read)).start()
    with Instance("holder", style, terms).running(backend, hosts, session_timeout_ms=int(session_ms)):
        while reader.is_alive():
            print_terms()
            reader.join(STEP_S)
    print_terms()


if __name__ == "__main__":
    run_as_program(*sys.argv[1:])
