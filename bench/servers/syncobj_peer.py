"""A PySyncObj peer with its callers in the same process, as PySyncObj is used; ``syncobj.py`` controls it.

The arguments are the control port, the peer's own address, the other addresses separated by commas, and the data
directory. Commands and responses are JSON lines on one connection at a time. ``begin`` starts callers that each keep
``depth`` calls in flight. ``count`` and ``freeze`` delimit the measurement. ``end`` waits for the calls in flight, then
compares this peer's values with the callers' last writes.
"""

import json
import socket
import sys
import time
from collections import Counter, deque
from pathlib import Path
from typing import Any, Final

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated

END_S: Final = 60.0
PERIOD_S: Final = 0.01
"""How long a leader batches calls. With the default of 0.1 s, the 16×64 load is eight times slower.

With 2 ms, or with ``appendEntriesUseBatch=False``, followers can truncate entries that they have applied, and a call
can be applied twice.
"""
SNAPSHOT_EVERY: Final = 100_000
"""The number of calls between snapshots, matching ZooKeeper and etcd; the default is 5,000."""


class Store(SyncObj):  # type: ignore[misc]  # it has no types
    """Values by key, with a version that rises by one at each put."""

    def __init__(self, own: str, others: list[str], folder: Path) -> None:
        self._values: dict[str, tuple[int, bytes]] = {}
        conf = SyncObjConf(
            journalFile=str(folder / "journal"),
            fullDumpFile=str(folder / "dump"),
            appendEntriesPeriod=PERIOD_S,
            autoTickPeriod=PERIOD_S,
            logCompactionMinEntries=SNAPSHOT_EVERY,
        )
        super().__init__(own, others, conf)

    @replicated
    def put(self, key: str, value: bytes) -> int:
        """Store a value and return the key's new version, starting at 1."""
        version = self._values.get(key, (0, b""))[0] + 1
        self._values[key] = (version, value)
        return version

    @replicated
    def forget(self, root: str) -> int:
        """Delete all keys below ``root`` and return their number."""
        gone = [key for key in self._values if key.startswith(root)]
        for key in gone:
            del self._values[key]
        return len(gone)

    def held(self, key: str) -> tuple[int, bytes]:
        """Return this peer's version and value for ``key``."""
        return self._values[key]

    def mode(self) -> str | None:
        """Return ``leader`` or ``follower``, or None if this peer is not serving."""
        leader = self._getLeader()
        if leader is None or not self._isReady():
            return None
        return "leader" if self._isLeader() else "follower"


class Caller:
    """Keeps calls in flight and checks each result. With ``creates``, every call uses a new key."""

    def __init__(self, store: Store, load: "Load", key: str, creates: bool) -> None:
        self.key = key
        self.sent = 0
        self.answered = 0
        self.last = b""
        self._store = store
        self._load = load
        self._creates = creates
        self._began: deque[float] = deque()

    def call(self) -> None:
        """Issue the next call."""
        self.sent += 1
        key = f"{self.key}-{self.sent}" if self._creates else self.key
        self.last = b"%0*d" % (self._load.value_bytes, self.sent)
        self._began.append(time.perf_counter())
        self._store.put(key, self.last, callback=self._called)

    def _called(self, version: int | None, error: int) -> None:
        """Check a call's result and issue the next one. Runs in PySyncObj's thread, in call order."""
        load = self._load
        self.answered += 1
        due = 1 if self._creates else self.answered
        if error != FAIL_REASON.SUCCESS or version != due:
            load.failure = load.failure or f"due: version {due} of {self.key}; came: {version}, reason {error}"
            return
        latency_s = time.perf_counter() - self._began.popleft()
        if load.counting:
            load.latencies[int(latency_s * 1e6)] += 1
        if load.going and not load.failure:
            self.call()


class Load:
    """The combined load of all callers in this peer."""

    def __init__(self, store: Store, told: dict[str, Any]) -> None:
        self.value_bytes: int = told["value_bytes"]
        self.latencies: Counter[int] = Counter()
        self.going, self.counting = True, False
        self.failure = ""
        self.elapsed_s = 0.0
        self._store = store
        self._creates: bool = told["creates"]
        self._callers = [Caller(store, self, f"{told['root']}/{i}", self._creates) for i in told["callers"]]
        for caller in self._callers:
            for _ in range(told["depth"]):
                caller.call()

    def count(self) -> None:
        """Start counting completed calls."""
        self.elapsed_s = -time.perf_counter()
        self.counting = True

    def freeze(self) -> None:
        """Stop counting completed calls."""
        self.counting = False
        self.elapsed_s += time.perf_counter()

    def end(self) -> dict[str, Any]:
        """Wait for all calls to finish, and return the measurements or the ``failure``."""
        self.going = False
        deadline = time.monotonic() + END_S
        while not self.failure and any(it.answered < it.sent for it in self._callers):
            if time.monotonic() > deadline:
                self.failure = f"calls were not answered within {END_S:.0f} s"
            time.sleep(0.01)
        for caller in self._callers:
            key = f"{caller.key}-{caller.sent}" if self._creates else caller.key
            due = (1 if self._creates else caller.sent, caller.last)
            if not self.failure and self._store.held(key) != due:
                self.failure = f"{key} does not hold what was written last"
        return {
            "failure": self.failure,
            "elapsed_s": self.elapsed_s,
            "checked": sum(it.answered for it in self._callers),
            "latency_us": sorted(self.latencies.items()),
        }


def main() -> None:
    """Serve until killed."""
    port, own, others, folder = sys.argv[1:]
    store = Store(own, [it for it in others.split(",") if it], Path(folder))
    load: Load | None = None
    with socket.create_server(("127.0.0.1", int(port))) as listener:
        while True:
            sock, _ = listener.accept()
            with sock, sock.makefile("rw") as stream:
                for line in stream:
                    told = json.loads(line)
                    answer: object = {}
                    match told["do"]:
                        case "mode":
                            answer = store.mode()
                        case "begin":
                            load = Load(store, told)
                        case "forget":
                            answer = store.forget(told["root"], sync=True, timeout=END_S)
                        case name:
                            answer = getattr(load, name)()
                    stream.write(json.dumps(answer) + "\n")
                    stream.flush()


if __name__ == "__main__":
    main()
