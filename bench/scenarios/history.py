"""Measure the search for one znode's changes in a gigabyte of logs, and its effect on a running server."""

import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

import msgspec
import trio

from bench.harness.report import number, table
from bench.harness.results import Lines
from trioquorum.config import standalone
from trioquorum.events import Events
from trioquorum.server.admin.server import serve
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.server.storage.log_format import encode_records, header
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.tools.local.ensemble import free_ports
from trioquorum.transport import Address
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.records import Op
from trioquorum.wire.txn import CreateTxn, SetDataTxn, Txn, TxnHeader

SIZES_MB: Final = (100, 1000)
FILE_BYTES: Final = 100_000_000
ZNODES: Final = 20_000
VALUE_BYTES: Final = 100
BATCH: Final = 1000
TIME_MS: Final = 1_700_000_000_000
SESSION: Final = 1 << 56
WANTED: Final = "/service7/node7"
READY_S: Final = 600.0


class Watch(trio.abc.Instrument):
    """Records the CPU time of each task's longest step."""

    def __init__(self) -> None:
        self._began_cpu = 0.0
        self.longest_cpu_s: dict[str, float] = {}

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._began_cpu = time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        took_s = time.thread_time() - self._began_cpu
        self.longest_cpu_s[task.name] = max(took_s, self.longest_cpu_s.get(task.name, 0.0))


def path_of(number_: int) -> str:
    """Return the path of the znode that write ``number_`` changes."""
    return f"/service{number_ % 100}/node{number_ % ZNODES}"


def fill(folder: Path, size: int) -> int:
    """Write ``size`` bytes of logs with a snapshot before each, as a server would; return the number of
    transactions.
    """
    folder.mkdir(parents=True)
    tree = DataTree(keeps_digest=False)
    written = zxid = 0
    creates = [CreateTxn(f"/service{each}", b"", None, False, -1) for each in range(100)]
    creates += [CreateTxn(path_of(each), bytes(VALUE_BYTES), None, False, -1) for each in range(ZNODES)]
    while written < size:
        (folder / f"snapshot.{zxid:x}").write_bytes(b"".join(snapshot_chunks(tree, zxid, 1 << 20)))
        with (folder / f"log.{zxid + 1:x}").open("wb") as file:
            file.write(header(zxid))
            end = written + min(FILE_BYTES, size - written)
            while written < end:
                payloads = []
                for _ in range(BATCH):
                    zxid += 1
                    created = creates[zxid - 1] if zxid <= len(creates) else None
                    record = created or SetDataTxn(path_of(zxid), b"%0*d" % (VALUE_BYTES, zxid), zxid // ZNODES)
                    kind = Op.SET_DATA if created is None else Op.CREATE
                    txn = Txn(TxnHeader(SESSION, 0, zxid, TIME_MS + zxid, kind), record)
                    apply_txn(tree, txn)
                    payloads.append(txn.encode())
                written += file.write(encode_records(payloads))
    return zxid


def search(data_dir: Path) -> dict[str, Any]:
    """Run ``trioquorum history`` on the files, and return its time, memory and number of changes."""
    command = [
        sys.executable,
        "-m",
        "trioquorum",
        "history",
        WANTED,
        "--json",
        "--last",
        "0",
        "--data-dir",
        str(data_dir),
    ]
    began = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        changes = sum(1 for line in process.stdout) - 1
        _, _, used = os.wait4(process.pid, 0)
        process.returncode = 0
    return {
        "seconds": time.perf_counter() - began,
        "cpu_s": used.ru_utime + used.ru_stime,
        "memory_mib": used.ru_maxrss / 1024,
        "changes": changes,
    }


def _ask(port: int) -> int:
    """Run the same search through the admin port, and return the number of changes."""
    connection = HTTPConnection("127.0.0.1", port, timeout=600)
    connection.request("GET", f"/commands/history?path={WANTED}&last=0")
    found = sum(1 for line in connection.getresponse() if line.strip()) - 1
    connection.close()
    return found


async def _notice(data_dir: Path) -> dict[str, Any]:
    """Measure the longest event loop step of a server while its child process searches."""
    client, admin = free_ports(2)
    watch = Watch()
    # It would remove the logs that are to be searched.
    config = msgspec.structs.replace(standalone(data_dir, Address("tcp", "127.0.0.1", client)), purge_enabled=False)
    settings = AdminSettings(host="127.0.0.1", port=admin)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(serve, config, Events(), settings))
        with trio.fail_after(READY_S):
            while True:
                if await trio.to_thread.run_sync(_is_ready, admin):
                    break
                await trio.sleep(0.1)
        await trio.sleep(2)
        trio.lowlevel.add_instrument(watch)
        await trio.sleep(0.1)
        watch.longest_cpu_s.clear()  # The step that added the instrument has no start time.
        began = time.perf_counter()
        found = await trio.to_thread.run_sync(_ask, admin)
        seconds = time.perf_counter() - began
        longest, task = max((seconds, name) for name, seconds in watch.longest_cpu_s.items())
        nursery.cancel_scope.cancel()
    return {"served_s": seconds, "served_changes": found, "hold_cpu_ms": 1e3 * longest, "held_by": task}


def _is_ready(port: int) -> bool:
    connection = HTTPConnection("127.0.0.1", port, timeout=5)
    try:
        connection.request("GET", "/ready")
        return connection.getresponse().status == 200
    except OSError:
        return False
    finally:
        connection.close()


def measure(folder: Path, size_mb: int) -> dict[str, Any]:
    """Write logs, search them, and have a server search them."""
    txns = fill(folder / "version-2", size_mb * 1_000_000)
    found = search(folder)
    return {"size_mb": size_mb, "txns": txns} | found | trio.run(_notice, folder)


def run(lines: Lines, scratch: Path, sizes_mb: Sequence[int] = SIZES_MB) -> list[dict[str, Any]]:
    """Measure each log size in its own process."""
    found = []
    for size_mb in sizes_mb:
        command = [sys.executable, "-m", "bench.scenarios.history", str(scratch / str(size_mb)), str(size_mb)]
        record = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout)
        lines.add(record)
        found.append(record)
    return found


def summary(found: Sequence[dict[str, Any]]) -> str:
    columns = {
        "txns": "transactions",
        "changes": "changes found",
        "seconds": "s",
        "cpu_s": "in CPU time, s",
        "memory_mib": "memory, MiB",
        "served_s": "by a server, s",
        "hold_cpu_ms": "longest hold of its loop, ms of CPU time",
    }
    rows = [[f"{it['size_mb']} MB", *(number(it[name]) for name in columns)] for it in found]
    return table(["logs", *columns.values()], rows)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    print(json.dumps(measure(Path(sys.argv[1]), int(sys.argv[2]))))
