"""Counts of the overhead of a single write that the instruction benchmark omits: thread wake-ups and clock calls."""

import os
import re
import statistics
import sys
import threading
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
import trio

from trioquorum.server.storage.disk import RealDisk
from trioquorum.system.platforms import sockets
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork


def count_sleeps(thread):
    status = Path(f"/proc/self/task/{thread.native_id}/status").read_text()
    return int(re.search(r"^voluntary_ctxt_switches:\s+(\d+)", status, re.MULTILINE)[1])


@pytest.mark.slow
@pytest.mark.realtime
async def test_log_thread_sleeps_once_per_write(tmp_path):
    """The log thread preempts the writer as soon as it is woken. It sleeps twice if the writer then holds the GIL."""
    sleeps = []

    def write(file, log_thread):
        core = {min(os.sched_getaffinity(0))}
        os.sched_setaffinity(log_thread.native_id, core)
        os.sched_setaffinity(0, core)
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        poll = sockets.new_poll()
        poll.register(file.done, sockets.POLLIN)
        for _ in range(9):
            before = count_sleeps(log_thread)
            file.start_write(b"a")
            poll.poll(60_000)
            file.finish_write()
            sleeps.append(count_sleeps(log_thread) - before)

    with RealDisk(tmp_path, force_sync=False, preallocate_bytes=0) as disk:
        file = await disk.create("log.1")
        (log_thread,) = (thread for thread in threading.enumerate() if thread.name == f"log of {tmp_path}")
        # A pooled thread would keep the idle priority.
        writer = threading.Thread(target=write, args=(file.nowait, log_thread))
        writer.start()
        await trio.to_thread.run_sync(writer.join)
        await file.aclose()
    assert len(sleeps) == 9
    assert statistics.median(sleeps) == 1


@pytest.mark.realtime
@pytest.mark.parametrize("has_eventfd", [True, False])
async def test_blocking_wakeup_waits_until_it_is_set(has_eventfd, monkeypatch):
    if not has_eventfd:
        monkeypatch.delattr(os, "eventfd")
    with closing(sockets.new_wakeup(blocking=True)) as wakeup:
        assert os.get_blocking(wakeup.fd)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, wakeup.clear)
            await trio.testing.wait_all_tasks_blocked()
            wakeup.set()
            wakeup.set()


async def test_write_path_reads_the_clock_without_trios_wrappers(autojump_clock):
    callers = Counter()

    def record(frame, event, _):
        if event == "call" and frame.f_code is trio.current_time.__code__:
            caller = Path(frame.f_back.f_code.co_filename)
            if caller.parent.match("trioquorum/server/pipeline") or caller.name == "log_queue.py":
                callers[caller.name] += 1

    async with open_ensemble(MemoryNetwork(), peers=3) as ensemble, ensemble.client() as client:
        sys.setprofile(record)
        try:
            await client.create("/a")
        finally:
            sys.setprofile(None)
    assert not callers


def test_closed_wakeup_does_not_write_to_the_file_that_reuses_its_descriptor(tmp_path):
    wakeup = sockets.new_wakeup(blocking=True)
    wakeup.close()
    with (tmp_path / "file").open("wb"), pytest.raises(OSError, match=r"Bad file descriptor|not a socket"):
        wakeup.set()
