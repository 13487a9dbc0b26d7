"""Time ``trioquorum deploy`` and ``trioquorum diff`` beside a plain kazoo script that sends one request at a time."""

import resource
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from bench.harness.report import number, table
from bench.servers.base import Trioquorum

FILES: Final = (10_000, 100_000)
FILES_PER_DIRECTORY: Final = 100
VALUE_BYTES: Final = 100

KAZOO_SCRIPT: Final = """
import os, sys
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

task, folder, top, hosts = sys.argv[1:]
client = KazooClient(hosts)
client.start()
differs = False
for directory, subdirectories, files in os.walk(folder):
    parent = top + directory[len(folder):]
    if task == "deploy":
        client.ensure_path(parent)
    else:
        differs |= set(client.get_children(parent)) != {*subdirectories, *files}
    for name in files:
        with open(os.path.join(directory, name), "rb") as file:
            value = file.read()
        if task == "diff":
            differs |= client.get(f"{parent}/{name}")[0] != value
            continue
        try:
            if client.get(f"{parent}/{name}")[0] != value:
                client.set(f"{parent}/{name}", value)
        except NoNodeError:
            client.create(f"{parent}/{name}", value)
client.stop()
sys.exit(differs)
"""


def _fill(folder: Path, count: int) -> None:
    for index in range(count):
        file = folder / f"service{index // FILES_PER_DIRECTORY}" / f"setting{index}"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(b"%0*d" % (VALUE_BYTES, index))


def _time(arguments: Sequence[object], environment: dict[str, str]) -> tuple[float, float]:
    """Run a Python program, which must succeed. Return its wall time and CPU time, including its start."""
    began, used = time.perf_counter(), resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, *map(str, arguments)], check=True, stdout=subprocess.DEVNULL, env=environment)
    now = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.perf_counter() - began, now.ru_utime + now.ru_stime - used.ru_utime - used.ru_stime


def measure(scratch: Path, count: int, *, with_kazoo: bool) -> list[dict[str, Any]]:
    """Deploy ``count`` files to three new servers, deploy them again unchanged, and compare them."""
    folder, found = scratch / f"files{count}", []
    _fill(folder, count)
    with Trioquorum(scratch / f"servers{count}", 3) as servers:
        servers.start()
        servers.wait_serving()
        hosts = f"127.0.0.1:{servers.peers[servers.leader()].client}"
        deploy = ("deploy", folder, "/ours", "--in-steps")
        tasks = {"first deploy": deploy, "unchanged deploy": deploy, "diff": ("diff", f"file:{folder}", "/ours")}
        for task, words in tasks.items():
            programs = {"trioquorum": ("-m", "trioquorum", *words, "--ensemble", hosts)}
            if with_kazoo:
                programs["kazoo"] = ("-c", KAZOO_SCRIPT, words[0], folder, "/kazoo", hosts)
            for program, arguments in programs.items():
                seconds, cpu_s = _time(arguments, servers.environment())
                found.append({"files": count, "task": task, "program": program, "seconds": seconds, "cpu_s": cpu_s})
    return found


def run(scratch: Path, counts: Sequence[int] = FILES) -> list[dict[str, Any]]:
    """Measure each number of files. The kazoo script runs only for the first."""
    return [record for count in counts for record in measure(scratch, count, with_kazoo=count == counts[0])]


def summary(found: Sequence[dict[str, Any]]) -> str:
    rows = [[f"{it['files']:,}", it["task"], it["program"], number(it["seconds"]), number(it["cpu_s"])] for it in found]
    return table(["files", "task", "program", "s", "the client's CPU time, s"], rows)
