"""Failover after a leader has frozen, which closes no connection: the pause of writes, and the locks that are lost.

The clients of ZooKeeper and trioquorum are trioquorum's own, and know all three servers. etcd's writers stay with one
follower and repeat a write that times out, and its locks are held by ``etcdctl lock``.
"""

import subprocess
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import trio

from bench.harness import machine
from bench.harness.loads import Ensemble
from bench.harness.warm_up import WarmUp
from bench.harness.workload import chosen
from bench.scenarios.idle import PEERS, Samples
from bench.servers.base import HOST, Servers
from bench.servers.etcd import Etcd
from tests.kit import frozen_leader
from tests.kit.frozen_leader import HOLDERS, RENEWAL_S, WRITE_INTERVAL_S
from tests.kit.launcher import wait_until

PAUSE: Final = "pause_s"
LOST: Final = "locks_lost"

ETCD_WRITE_TIMEOUT_S: Final = 0.2
"""etcd drops a write that it has forwarded to a silent leader, so its clients have to repeat the write."""


def run(kinds: Sequence[type[Servers]], rounds: int, warm_up_s: float, folder: Path) -> Samples:
    """Measure the systems in turn. The others stay idle meanwhile, so that ZooKeeper stays warm."""
    samples: Samples = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        ensembles = []
        for kind in kinds:
            servers = stack.enter_context(kind(folder / kind.name, PEERS))
            servers.start()
            ensembles.append((servers, partial(Ensemble(servers).run, chosen(["failover"])["failover"])))
        for round_ in range(rounds):
            for servers, load in ensembles[:: -1 if round_ % 2 else 1]:
                wait_until("all servers follow one leader", partial(_has_one_leader, servers))
                figures = WarmUp(servers.name, warm_up_s).warm_again(load) if servers.is_jvm else {}
                machine.wait_idle(servers.pids().values())
                measure = _measure_etcd if isinstance(servers, Etcd) else frozen_leader.measure
                figures[PAUSE], figures[LOST] = trio.run(measure, servers)
                for figure, value in figures.items():
                    samples[figure][servers.name].append(value)
    return samples


def _has_one_leader(servers: Servers) -> bool:
    """Return False while the leader that the previous round froze has not noticed its successor."""
    return list(servers.wait_serving().values()).count("leader") == 1


async def _measure_etcd(servers: Etcd) -> tuple[float, int]:
    """Do as ``frozen_leader.measure``. Each writer stays with one follower, and ``etcdctl`` holds the locks."""
    leader, holders = servers.leader(), []
    replies: dict[int, list[float]] = {i: [] for i in servers.ids if i != leader}
    endpoints = ",".join(f"{HOST}:{port}" for port in servers.ports.values())

    async def write(i: int) -> None:
        while True:
            if await trio.to_thread.run_sync(servers.try_write, i, ETCD_WRITE_TIMEOUT_S):
                replies[i].append(trio.current_time())
            await trio.sleep(WRITE_INTERVAL_S)

    hold = partial(trio.run_process, check=False, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    async with trio.open_nursery() as nursery:
        for i in replies:
            nursery.start_soon(write, i)
        for _ in range(HOLDERS):
            command = ["etcdctl", f"--endpoints={endpoints}", "lock", f"/locks/{trio.current_time()}"]
            holders.append(holder := await nursery.start(hold, command))
            if not await holder.stdout.receive_some():
                raise RuntimeError("etcdctl exited without acquiring its lock")
            await trio.sleep(RENEWAL_S / HOLDERS)
        frozen = await frozen_leader.freeze(servers, leader)
        lost = sum(holder.poll() is not None for holder in holders)  # etcdctl exits when its lease ends.
        nursery.cancel_scope.cancel()
    return frozen_leader.longest_pause_s(replies.values(), *frozen), lost
