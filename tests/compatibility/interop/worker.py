"""A worker process for any release: ``worker.py HOSTS NAME ITEMS``.

It owns shards and processes jobs, and records both in znodes. The job ``fatal`` kills it, and SIGTERM ends it cleanly.
The job ``broken`` raises an exception. SIGUSR1 makes it take its list of items from the znode ``/items``.
"""

import math
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from trioquorum.client.blocking import Client, Partition, Queue


def main(hosts, name, items):
    def own(item):
        client.create(f"/owners/{item}", name.encode(), ephemeral=True)  # It fails if the item has another owner.
        try:
            item.sleep(math.inf)
        finally:
            client.delete(f"/owners/{item}")

    def process(job):
        client.create(f"/started/{job.decode()}-", sequence=True)
        if job == b"fatal":
            os.kill(os.getpid(), signal.SIGKILL)
        if job == b"broken":
            raise ValueError(job)

    def reload_items():
        partition.set_items(list(client.get("/items")[0].decode()))

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), ThreadPoolExecutor() as pool, Client(hosts, session_timeout_ms=4000) as client:
        jobs = Queue(client, "/jobs", max_deliveries=2)
        pool.submit(jobs.run, process)
        partition = Partition(client, "/shards", list(items), name=name)
        signal.signal(signal.SIGUSR1, lambda *_: pool.submit(reload_items))
        partition.run(own)


if __name__ == "__main__":
    main(*sys.argv[1:])
