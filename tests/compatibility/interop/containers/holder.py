"""Holds locks until it is killed, each in its own session: ``holder.py kazoo|trioquorum CONNECT_STRING PATH...``"""

import asyncio
import logging
import sys
import threading

from kazoo.client import KazooClient

from trioquorum.client import connect_tcp
from trioquorum.client.recipes import Lock


def hold_with_kazoo(hosts, path):
    client = KazooClient(hosts)
    client.start()
    with client.Lock(path):
        threading.Event().wait()


def hold_with_trioquorum(hosts, path):
    async def hold():
        async with connect_tcp(hosts) as client, Lock(client, path):
            await asyncio.Event().wait()

    asyncio.run(hold())


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(threadName)s %(message)s")
    library, hosts, *paths = sys.argv[1:]
    holder = {"kazoo": hold_with_kazoo, "trioquorum": hold_with_trioquorum}[library]
    threads = [threading.Thread(target=holder, args=(hosts, path), name=path) for path in paths]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
