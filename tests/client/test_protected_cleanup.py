"""The manual's recipe for a cleanup that a cancellation must not interrupt, as it is written in ``async.md``."""

import asyncio
import re
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[2] / "ops/docs/async.md"
TURNS = 10
"""Enough turns of the event loop for a cancellation to reach every task."""


def load_recipe(clean_up):
    """Return an async function that is made of the recipe's three statements."""
    start, body, final = re.findall(r"`(task = .*?|await .*?)`", PAGE.read_text("utf-8").split("To protect such")[1])[
        :3
    ]
    namespace = {"asyncio": asyncio, "clean_up": clean_up}
    exec(f"async def protect():\n {start}\n try: {body}\n finally: {final}", namespace)  # noqa: S102
    return namespace["protect"]


async def let_tasks_run():
    for _ in range(TURNS):
        await asyncio.sleep(0)


@pytest.mark.parametrize("cancellations", range(4))
def test_cleanup_completes_and_is_awaited_until_a_second_cancellation(cancellations):
    async def main():
        may_end, has_ended = asyncio.Event(), asyncio.Event()

        async def clean_up():
            await may_end.wait()
            has_ended.set()

        holder = asyncio.create_task(load_recipe(clean_up)())
        await let_tasks_run()
        for _ in range(cancellations):
            holder.cancel()
            await let_tasks_run()
        assert holder.done() == (cancellations > 1)
        may_end.set()
        await let_tasks_run()
        assert has_ended.is_set()
        assert holder.cancelled() == (cancellations > 0)

    asyncio.run(main())
