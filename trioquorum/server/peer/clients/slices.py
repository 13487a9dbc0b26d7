"""The task that runs a service's long operations in slices (``pipeline/slices.py``), and the wait for their end."""

from typing import Final

import trio

from trioquorum.server.pipeline.service import Service
from trioquorum.server.pipeline.slices import Slices

IDLE_TIMEOUT_S: Final = 0.1
"""The time for which ``wait_idle`` lets sliced work proceed normally before it finishes the rest at once."""


async def run_slices(service: Service, slices: Slices) -> None:
    """Run the pending ``slices`` of ``service`` one at a time, yielding to other tasks in between."""
    has_work = trio.Event()
    slices.on_busy = has_work.set
    try:
        while True:
            await has_work.wait()
            has_work = trio.Event()
            slices.on_busy = has_work.set
            slices.run_slice()
            service.flush()
            if slices.busy:
                has_work.set()
    finally:
        slices.on_busy = None


async def wait_idle(slices: Slices) -> None:
    """Wait until no sliced work is pending, which then holds until the caller yields.

    Clients that keep requesting large lists can keep it busy forever, so after a timeout the rest is done at once.
    """
    await trio.lowlevel.checkpoint()
    with trio.move_on_after(IDLE_TIMEOUT_S):
        await trio.lowlevel.checkpoint()
        while slices.busy:
            await trio.lowlevel.checkpoint()
    slices.finish()
    if slices.on_busy is not None:
        slices.on_busy()  # Its output still has to be sent.
