"""The hook that ``test_holders_during_faults.py`` inserts at the start of an example's work.

Each instance runs in its own directory, and all append to one journal beside those. The order of its lines is therefore
the order of events. While the instance's directory has the file ``hold``, its work waits, and so keeps its lock.
"""

import time
from pathlib import Path

import anyio

from trioquorum.client.recipes import current_lock

HOLD = Path("hold")


def record(token=None, item="-"):
    _append(token, item)
    while HOLD.exists():
        time.sleep(0.05)


async def async_record():
    _append(None, "-")
    while HOLD.exists():  # noqa: ASYNC110 - another process removes the file
        await anyio.sleep(0.05)


def _append(token, item):
    with Path("../journal").open("a") as journal:
        journal.write(f"{Path.cwd().name} {item} {token or current_lock().fencing_token}\n")
