"""The calls that fail, and the writes that are applied twice, when servers are killed under a client library.

Twelve writers use each system's usual Python client: trioquorum's blocking client, kazoo for ZooKeeper, and etcd's HTTP
gateway. Each writer knows all servers, prefers one of them, and overwrites its own key with one call in flight. It
repeats a failed call, as a retry helper does. The key's version then shows how many writes were applied twice.

Each round kills the leader and then a follower, and restarts them. The figures are counts, so no JVM is warmed up.
"""

import json
import logging
import threading
import time
from base64 import b64encode
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final
from urllib.error import HTTPError
from urllib.request import urlopen

from bench.scenarios.idle import PEERS, Samples
from bench.servers.base import HOST, Servers, Trioquorum
from bench.servers.etcd import Etcd
from trioquorum.client import RequestFailed
from trioquorum.client.blocking import Client

WRITERS: Final = 12
LOAD_S: Final = 1.0
"""How long the writers work before each kill, and after the last restart."""
RETRY_DELAY_S: Final = 0.1
CALL_TIMEOUT_S: Final = 30.0

Write = Callable[[], int | None]
"""Overwrites the writer's key, and returns how often it has been overwritten, or None if the call has failed."""


def run(kinds: Sequence[type[Servers]], rounds: int, folder: Path) -> Samples:
    """Count the failed calls and the duplicates of each system, per round."""
    samples: Samples = defaultdict(lambda: defaultdict(list))
    logging.getLogger("kazoo").setLevel(logging.CRITICAL)
    for kind in kinds:
        with kind(folder / kind.name, PEERS, many_clients=True) as servers:
            servers.start()
            for round_ in range(rounds):
                failed_calls, duplicates = _run_round(servers, f"/round{round_}")
                samples["library_failed_calls"][servers.name].append(failed_calls)
                samples["library_duplicates"][servers.name].append(duplicates)
    return samples


def _run_round(servers: Servers, prefix: str) -> tuple[int, int]:
    connect = _etcd if isinstance(servers, Etcd) else _trioquorum if isinstance(servers, Trioquorum) else _kazoo
    ports, ended = list(servers.ports.values()), threading.Event()
    with ExitStack() as stack, ThreadPoolExecutor(WRITERS) as pool:
        orders = [ports[at % PEERS :] + ports[: at % PEERS] for at in range(WRITERS)]
        writes = [connect(order, f"{prefix}-{at}", stack) for at, order in enumerate(orders)]
        writers = [pool.submit(_keep_writing, write, ended) for write in writes]
        try:
            for find_victim in (servers.leader, lambda: servers.followers()[0]):
                time.sleep(LOAD_S)
                servers.kill(victim := find_victim())
                servers.wait_serving(*(peer for peer in servers.ports if peer != victim))
                servers.start(victim)
                servers.wait_serving()
            time.sleep(LOAD_S)
        finally:
            ended.set()
        failed_calls, duplicates = zip(*(writer.result() for writer in writers), strict=True)
    return sum(failed_calls), sum(duplicates)


def _keep_writing(write: Write, ended: threading.Event) -> tuple[int, int]:
    """Write until a call has succeeded after the end, and return the failed calls and the duplicates."""
    succeeded = failed = 0
    while True:
        if (applied := write()) is None:
            failed += 1
            time.sleep(RETRY_DELAY_S)
            continue
        succeeded += 1
        if ended.is_set():
            return failed, applied - succeeded


def _hosts(ports: Sequence[int]) -> str:
    return ",".join(f"{HOST}:{port}" for port in ports)


def _trioquorum(ports: Sequence[int], path: str, stack: ExitStack) -> Write:
    client = stack.enter_context(Client(_hosts(ports[:1])))
    client.set_hosts(_hosts(ports))
    client.create(path)

    def write() -> int | None:
        try:
            return client.set(path, b"a").version
        except RequestFailed:
            return None

    return write


def _kazoo(ports: Sequence[int], path: str, stack: ExitStack) -> Write:
    from kazoo.client import KazooClient
    from kazoo.exceptions import KazooException

    client = KazooClient(_hosts(ports), randomize_hosts=False)
    client.start(CALL_TIMEOUT_S)
    stack.callback(client.close)
    stack.callback(client.stop)
    client.create(path)

    def write() -> int | None:
        try:
            return int(client.set(path, b"a").version)
        except KazooException:
            return None

    return write


def _etcd(ports: Sequence[int], path: str, _: ExitStack) -> Write:
    body, untried = json.dumps({"key": b64encode(path.encode()).decode(), "prev_kv": True}).encode(), list(ports)

    def put() -> Any:
        """Send the call to the first server that accepts the connection. A refused connection fails no call."""
        while True:
            try:
                with urlopen(f"http://{HOST}:{untried[0]}/v3/kv/put", body, CALL_TIMEOUT_S) as response:
                    return json.load(response)
            except HTTPError as error:
                error.close()
                raise
            except OSError as error:
                if not isinstance(getattr(error, "reason", None), ConnectionRefusedError):
                    raise
                untried.append(untried.pop(0))

    def write() -> int | None:
        try:
            return int(put()["prev_kv"]["version"])
        except OSError, HTTPException:
            return None

    put()
    return write
