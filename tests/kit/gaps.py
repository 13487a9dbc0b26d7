"""Clients that write continuously, each over one connection at a time, to measure gaps between acknowledgements."""

import itertools
import threading
import time
from collections.abc import Sequence
from typing import Self

import trio

from trioquorum.client import connect_tcp
from trioquorum.errors import TrioquorumError

ANSWER_MS = 5000


class Writing:
    """A context manager in which each client creates znodes one at a time and records the acknowledgement times."""

    def __init__(self, hosts: Sequence[str], clients: int = 4) -> None:
        """Each client starts with a different one of ``hosts``, and moves to the next when its server is down."""
        self.acknowledged: list[str] = []
        self._hosts = list(hosts)
        self._clients = clients
        self._times: dict[int, list[float]] = {number: [] for number in range(clients)}
        self._ends = threading.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._run,), daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        deadline = time.monotonic() + 20
        while not all(self._times.values()):
            assert time.monotonic() < deadline, "too slow: not every client could write"
            time.sleep(0.01)
        return self

    def __exit__(self, *_: object) -> None:
        self._ends.set()
        self._thread.join(30)

    async def _run(self) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(self._clients):
                nursery.start_soon(self._write, number)
            while not self._ends.is_set():
                await trio.sleep(0.02)
            nursery.cancel_scope.cancel()

    async def _write(self, number: int) -> None:
        turn = number % len(self._hosts)
        hosts = ",".join(self._hosts[turn:] + self._hosts[:turn])
        async with connect_tcp(hosts, request_timeout_ms=ANSWER_MS) as client:
            for count in itertools.count():
                try:
                    path = await client.create(f"/gap-{number}-{count}", b"")
                except TrioquorumError:
                    continue  # It may be written or not; the next one tells when writes go on.
                self.acknowledged.append(path)
                self._times[number].append(time.monotonic())

    @staticmethod
    def now() -> float:
        """Return a timestamp to pass as ``since``."""
        return time.monotonic()

    def longest_ms(self, since: float = 0.0) -> float:
        """The longest time in which no client had a write acknowledged."""
        return longest_ms(sorted(itertools.chain(*self._times.values())), since)

    def longest_of_one_ms(self, since: float = 0.0) -> float:
        """The longest time that one client had to wait for its next acknowledgement."""
        return max(longest_ms(times, since) for times in self._times.values())


def longest_ms(times: Sequence[float], since: float) -> float:
    """The longest pause between two of ``times``, of those that end after ``since``."""
    return max((b - a for a, b in itertools.pairwise(times) if b >= since), default=0.0) * 1000
