"""Writes continuously with our blocking client, and checks that no write is lost or applied twice.

Each call creates a sequential znode with the call's number in its name, so a repeated write leaves a second znode.
"""

import itertools
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from tests.kit.launcher import wait_until
from trioquorum.errors import ConnectionLoss

PARENT = "/numbers"
INTERVAL_S = 0.02


@contextmanager
def writing_numbers(client):
    """Write during the block. Yield a function that checks the writes so far, and returns a line with their counts.

    A call may fail with ``ConnectionLoss``, because a server of an earlier release cannot report its outcome.
    """
    acknowledged, stopping = {}, threading.Event()

    def write():
        for number in itertools.count():
            with suppress(ConnectionLoss):
                prefix = f"{PARENT}/{number}-"
                acknowledged[number] = path = client.create(prefix, sequence=True)
                assert path.startswith(prefix), "a call has returned the result of another one"
            if stopping.wait(INTERVAL_S):
                return

    def verify():
        in_flight = len(acknowledged) + 1
        wait_until("a further write succeeds", lambda: writer.done() or len(acknowledged) > in_flight)
        if writer.done():
            writer.result()
        expected = acknowledged.copy()
        client.retry(client.sync)
        names = client.retry(client.get_children, PARENT)
        assert set(expected.values()) <= {f"{PARENT}/{name}" for name in names}, "an acknowledged write is lost"
        counts = Counter(name.partition("-")[0] for name in names)
        repeated = [number for number, count in counts.items() if count > 1]
        assert not repeated, f"these writes were applied twice: {repeated}"
        return f"{len(expected)} of {max(expected) + 1} numbered writes succeeded, and none was applied twice"

    client.create(PARENT)
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield verify
        finally:
            stopping.set()
    writer.result()
