"""An exception of the program reaches it unwrapped, also if the code that raised it was being cancelled."""

from contextvars import Context

import anyio
import pytest

from tests.client.cells import BACKENDS, run_on
from trioquorum.client.tasks import task_group


class WorkFailed(Exception):
    pass


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("failing", ["body", "child"])
@pytest.mark.parametrize("depth", [1, 2])
def test_task_group_raises_a_single_error_that_coincides_with_a_cancellation(backend, failing, depth):
    async def wait(role):
        try:
            await anyio.sleep_forever()
        finally:
            if role == failing:
                raise WorkFailed

    async def nest(scope, levels):
        async with task_group() as tasks:
            tasks.start_soon(wait, "bystander")
            if levels > 1:
                await nest(scope, levels - 1)
            tasks.start_soon(wait, "child")
            await anyio.wait_all_tasks_blocked()
            scope.cancel()
            await wait("body")

    async def main():
        with anyio.CancelScope() as scope:
            await nest(scope, depth)

    with pytest.raises(WorkFailed):
        anyio.run(main, backend=backend)


async def run_partition(api, path, work):
    await api.do(api.r.Partition(api.client, path, ["item"], name="b").run(api.work(work)))


async def run_election(api, path, work):
    await api.do(api.r.Election(api.client, path).run(api.work(work)))


def delete_znode(client, path, znode):
    client.delete(znode)


def reassign_item(client, path, znode):
    client.create(f"{path}/party/0-a", ephemeral=True)


@pytest.mark.sampled(3)
@pytest.mark.realtime
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize(
    ("run", "take_away"), [(run_partition, reassign_item), (run_partition, delete_znode), (run_election, delete_znode)]
)
def test_run_raises_the_error_of_work_that_has_lost_its_lock(backend, run, take_away, server, client, path):
    async def main(api):
        async def work(_):
            handle = api.r.current_lock()
            try:
                await api.in_thread(lambda: Context().run(take_away, client, path, handle.path))
                while not handle.lost:
                    await api.sleep(0.001)
            finally:
                raise WorkFailed

        with pytest.raises(WorkFailed):
            await run(api, path, work)

    run_on(backend, server.hosts, main)
