"""Observes how a lock holder keeps its lease at real servers."""

import trio

from trioquorum.client import connect, recipes
from trioquorum.client.connecting.servers import Server, parse_hosts
from trioquorum.simulator.history import ClientHistory
from trioquorum.wire.records import Op


def heartbeat_ops(*hosts):
    """Hold a lock at each host, and return for each the opcode of the second heartbeat, once that has succeeded."""
    ops = {}

    async def hold(host):
        record = ClientHistory().session(host)
        async with connect(Server(*parse_hosts(host)[0]), session_timeout_ms=4000, observer=record) as client:
            await client.ensure(path := f"/lease{client.session}")  # Otherwise the lock creates it with a ``multi``.
            async with recipes.Lock(client, path).held():
                while len(sent := [it.op for it in record.calls if it.op in (Op.SYNC, Op.MULTI) and it.succeeded]) < 2:
                    await trio.sleep(0.05)
                ops[host] = sent[1]

    async def main():
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for host in hosts:
                    nursery.start_soon(hold, host)

    trio.run(main)
    return [ops[host] for host in hosts]
