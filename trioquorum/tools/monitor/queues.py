"""Reads the waiting, running and dead jobs of a queue. It lists all names, but reads only the jobs that are shown."""

from collections.abc import Callable
from functools import partial
from heapq import nlargest, nsmallest
from typing import Final, Literal

import msgspec

from trioquorum.client import Client
from trioquorum.client.recipes.dead_letters import parse_letter
from trioquorum.client.recipes.queue_claims import stored_deliveries
from trioquorum.client.recipes.queue_index import sort_key
from trioquorum.errors import ConfigError
from trioquorum.tools.monitor.batched_reads import BatchedReader
from trioquorum.wire.zxid import hexadecimal

State = Literal["waiting", "running", "dead"]

FOLDERS: Final = ("entries", "taken", "dead")

OLDEST_READS: Final = 20

_Key = tuple[int, int, str]
"""The ``sort_key`` of a job: its priority, sequence number and name."""


class Job(msgspec.Struct, kw_only=True):
    """An entry or a dead letter. The fields that need an unreadable znode are None."""

    state: State
    znode: str
    priority: int
    since_ms: int | None = None
    """When the job was put, taken or moved to the dead letters, according to its state."""
    deliveries: int | None = None
    error: str | None = None
    session: str | None = None
    client: str | None = None
    data: bytes | None = None


class JobList(msgspec.Struct):
    """The number of jobs in one state, the ``since_ms`` of the oldest, and some or all of the jobs."""

    count: int
    oldest_ms: int | None
    jobs: list[Job]


async def list_folders(client: Client, path: str) -> list[str]:
    """Return those of the ``FOLDERS`` that the queue at ``path`` has.

    Raises:
        ConfigError: it has no ``entries``. Other programs also have znodes that are named ``dead`` or ``taken``.
    """
    await client.sync()
    if "entries" not in (folders := [name for name in await client.get_children(path) if name in FOLDERS]):
        raise ConfigError(f"{path} is not a queue, because it has no child `entries`; name the path given to Queue")
    return folders


async def read_queue(
    client: Client, path: str, waiting_max: int, others_max: int
) -> tuple[dict[State, JobList], list[str]]:
    """Return the jobs by state, and the paths that could not be read.

    The lists have the next ``waiting_max`` waiting jobs, and the ``others_max`` longest running and latest dead ones.
    """
    folders, reader = await list_folders(client, path), BatchedReader(client)
    entries, taken, letters = [await client.get_children(f"{path}/{it}") if it in folders else [] for it in FOLDERS]
    claimed = set(taken).intersection(entries)

    async def read_jobs(state: State, folder: str, names: list[str]) -> list[Job]:
        paths = [f"{path}/{folder}/{name}" for name in names]
        found, jobs = await reader.read_singly(paths, client.get), []
        for name, znode in zip(names, paths, strict=True):
            job = Job(state=state, znode=znode, priority=sort_key(name)[0])
            if znode in found:
                data, stat = found[znode]
                job.data, job.since_ms, job.deliveries = data or b"", stat.ctime, max(0, stored_deliveries(stat))
                if state == "dead":
                    letter = parse_letter(name, job.data)
                    job.data, job.deliveries, job.error = letter.data, letter.deliveries, letter.error
            if znode in found or znode in reader.unreadable:
                jobs.append(job)
        return jobs

    async def read_list(state: State, folder: str, names: list[str], order: Callable[..., list[_Key]]) -> JobList:
        keys, listed_max = list(map(sort_key, names)), waiting_max if state == "waiting" else others_max
        jobs = await read_jobs(state, folder, [key[2] for key in order(listed_max, keys)])
        # Consumers may finish the oldest jobs before they are read, so there are several candidates.
        oldest = await read_jobs(state, folder, [key[2] for key in nsmallest(OLDEST_READS, keys, key=_arrival)])
        return JobList(len(names), _find_oldest([*oldest, *jobs]), jobs)

    claims = await reader.get([f"{path}/taken/{name}" for name in claimed])
    stats = {znode.rpartition("/")[2]: stat for znode, (_, stat) in claims.items()}
    running = [name for name in claimed if name in stats or f"{path}/taken/{name}" in reader.unreadable]
    running.sort(key=lambda name: (stats[name].czxid if name in stats else 0, name))
    jobs = await read_jobs("running", "entries", running[:others_max])
    for job in jobs:
        claim = stats.get(job.znode.rpartition("/")[2])
        job.since_ms = None if claim is None else claim.ctime
        job.session = hexadecimal(claim.ephemeral_owner) if claim is not None and claim.ephemeral_owner else None
    lists: dict[State, JobList] = {
        "waiting": await read_list("waiting", "entries", [name for name in entries if name not in claimed], nsmallest),
        "running": JobList(len(running), min((stat.ctime for stat in stats.values()), default=None), jobs),
        "dead": await read_list("dead", "dead", letters, partial(nlargest, key=_arrival)),
    }
    return lists, sorted(reader.unreadable)


def _arrival(key: _Key) -> tuple[int, str]:
    return key[1:]


def _find_oldest(jobs: list[Job]) -> int | None:
    return min((job.since_ms for job in jobs if job.since_ms is not None), default=None)
