"""Helpers for tests that run jobs in worker threads, and wait for them in real time."""

import asyncio
import threading
from contextlib import asynccontextmanager

import anyio

SOON_S = 20

POOLS = {
    "asyncio": asyncio.to_thread,
    "anyio": anyio.to_thread.run_sync,
    "executor": lambda *call: asyncio.get_running_loop().run_in_executor(None, *call),
}


async def until(condition):
    with anyio.fail_after(SOON_S):
        while not condition():
            await anyio.sleep(0.002)


@asynccontextmanager
async def abandoned_job(to_thread=None):
    """Run a job in a worker thread during the block, and yield a function that ends it."""
    started, finish = threading.Event(), threading.Event()

    def work():
        started.set()
        finish.wait(SOON_S)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(to_thread or (lambda work: anyio.to_thread.run_sync(work, abandon_on_cancel=True)), work)
        await until(started.is_set)
        tasks.cancel_scope.cancel()
    yield finish.set
