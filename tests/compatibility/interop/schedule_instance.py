"""An instance of a schedule with an interval of one second: ``schedule_instance.py BACKEND HOSTS``.

Its job appends its start and its end to the file ``journal``, and lasts as long as the file ``hold`` exists. SIGTERM
stops the schedule.
"""

import json
import signal
import sys
import time
from pathlib import Path

import anyio

from trioquorum.client import blocking, connect_tcp, recipes

PATH = "/jobs/tick"
SESSION_TIMEOUT_MS = 4000
POLL_S = 0.02


def note(event, run):
    line = {"event": event, "runner": run.runner, "due": run.due.timestamp(), "previous": run.previous.timestamp()}
    with Path("journal").open("a") as journal:
        journal.write(f"{json.dumps(line)}\n")


def run_on_threads(hosts):
    def work(run):
        is_held = Path("hold").exists()
        note("held" if is_held else "start", run)
        while is_held and Path("hold").exists():
            time.sleep(POLL_S)
        note("end", run)

    with blocking.Client(hosts, session_timeout_ms=SESSION_TIMEOUT_MS) as client:
        schedule = blocking.Schedule(client, PATH, 1, identifier="threads")
        signal.signal(signal.SIGTERM, lambda *_: schedule.stop())
        schedule.run(work)


async def run_async(backend, hosts):
    async def work(run):
        is_held = Path("hold").exists()
        note("held" if is_held else "start", run)
        while is_held and Path("hold").exists():  # noqa: ASYNC110 - another process removes the file
            await anyio.sleep(POLL_S)
        note("end", run)

    async def stop_at_signal():
        async for _ in signals:
            schedule.stop()

    with anyio.open_signal_receiver(signal.SIGTERM) as signals:
        async with (
            connect_tcp(hosts, session_timeout_ms=SESSION_TIMEOUT_MS) as client,
            anyio.create_task_group() as tasks,
        ):
            schedule = recipes.Schedule(client, PATH, 1, identifier=backend)
            tasks.start_soon(stop_at_signal)
            await schedule.run(work)
            tasks.cancel_scope.cancel()


if __name__ == "__main__":
    backend, hosts = sys.argv[1:]
    if backend == "threads":
        run_on_threads(hosts)
    else:
        anyio.run(run_async, backend, hosts, backend=backend)
