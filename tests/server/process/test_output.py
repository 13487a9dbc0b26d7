"""A stalled or broken log output blocks nothing: lines are queued up to a bound, then dropped, counted and reported."""

import json
import logging
import subprocess
import sys
import threading

import pytest

from tests.kit.launcher import wait_until
from trioquorum.events import Events, SessionExpired
from trioquorum.server.process import output, program_log
from trioquorum.server.process.output import AUDIT, LOG, OutputQueue

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize("broken", [False, True])
def test_every_line_is_written_in_order_or_reported_as_dropped(broken, monkeypatch):
    monkeypatch.setattr(output, "QUEUE_BYTES_MAX", {LOG: 100, AUDIT: 400})
    written, reported, works = [], [], threading.Event()

    def write(lines):
        if broken and not works.is_set():
            raise BrokenPipeError
        works.wait()
        written.extend(lines)

    queue = OutputQueue(write, idle_s=0.0)
    queue.on_dropped = lambda *report: reported.append(report)
    for number in range(50):
        queue.put((number, LOG), 10)
        queue.put((number, AUDIT), 10, AUDIT)
    if broken:
        queue.drain()
    works.set()
    queue.drain()
    queue.put("last", 10)
    queue.drain()
    kept = [] if broken else [(n, name) for n in range(40) for name in (LOG, AUDIT) if name == AUDIT or n < 10]
    assert written == [*kept, "last"]
    assert dict(reported) == ({LOG: 50, AUDIT: 50} if broken else {LOG: 40, AUDIT: 10})


PROGRAM = """
import os, sys
from trioquorum.events import Audited, SessionExpired
from trioquorum.server.process import log, output
os.set_blocking(2, sys.argv[1] != "nonblocking")
output.QUEUE_BYTES_MAX[output.LOG] = 10_000
log.configure("info", json=True)
events = log.logged_events(1, "info")
for number in range(1000):
    events.emit(SessionExpired(session=number, timeout_ms=1))
    events.emit(Audited(line=str(number)))
print("done", flush=True)
"""


@pytest.mark.sampled(2)
@pytest.mark.skipif(sys.platform == "win32", reason="not applicable: needs non-blocking pipes")
@pytest.mark.parametrize("reader", ["blocking", "nonblocking", "never"])
@pytest.mark.slow
def test_a_process_runs_and_exits_while_its_stderr_is_not_read(reader):
    command = [sys.executable, "-c", PROGRAM + ("" if reader == "never" else "sys.stdin.read()"), reader]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"done\n"
        lines = [] if reader == "never" else [json.loads(line) for line in process.communicate(b"")[1].splitlines()]
        assert process.wait(60) == 0
    if reader != "never":
        assert [it["line"] for it in lines if it["event"] == "audit"] == [str(number) for number in range(1000)]
        dropped = sum(it["lines"] for it in lines if it["event"] == "output_dropped")
        assert 0 < dropped == 1000 - sum(it["event"] == "session_expired" for it in lines)


def test_a_blocking_handler_of_the_host_program_does_not_block_an_embedded_server(caplog):
    works, events = threading.Event(), Events()
    caplog.set_level(logging.INFO, "trioquorum")
    program_log.log_events(events, "peer1")
    program_log.LOGGER.addFilter(stall := lambda _: works.wait(60))
    try:
        events.emit(SessionExpired(session=1, timeout_ms=1))
        assert not caplog.records
    finally:
        works.set()
        program_log.LOGGER.removeFilter(stall)
    wait_until("the record is handled", lambda: "peer1: session_expired session=0x1" in caplog.text)


WITHOUT_STDERR = """
import sys
from trioquorum.server.process import log, output
for json in (False, True):
    log.configure("info", json=json)
    log.log_line("info", "a line")
sys.stderr.queue.drain()
print(output.DROPPED_LINES["log"])
"""


@pytest.mark.realtime
@pytest.mark.skipif(sys.platform == "win32", reason="not applicable: needs a POSIX shell")
def test_lines_for_a_closed_stderr_are_counted_and_do_not_go_to_stdout():
    command = ["sh", "-c", 'exec "$@" 2>&-', "sh", sys.executable, "-c", WITHOUT_STDERR]
    assert subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout == "2\n"
