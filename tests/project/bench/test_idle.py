"""The idle benchmark sees the activity of every thread."""

import os
import shutil
import subprocess
import sys

import pytest

from bench.scenarios import idle
from bench.servers.base import Trioquorum

pytestmark = pytest.mark.realtime

BUSY_THREAD = """
import os, sys, threading, time
fd = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY)
def work():
    while True:
        exec(sys.argv[2])
        print(flush=True)
        time.sleep(0.005)
threading.Thread(target=work).start()
"""


@pytest.mark.long
@pytest.mark.skipif(shutil.which("strace") is None, reason="no strace")
@pytest.mark.parametrize(
    ("call", "flushes"),
    [("os.write(fd, b'x')", False), ("os.fdatasync(fd)", True), ("os.pwritev(fd, [b'x'], 0, os.RWF_DSYNC)", True)],
)
def test_activity_of_a_background_thread_is_counted(call, flushes, tmp_path):
    if "RWF_DSYNC" in call and not hasattr(os, "RWF_DSYNC"):
        pytest.skip("not applicable: this Python was built without synchronous writes")
    with subprocess.Popen([sys.executable, "-c", BUSY_THREAD, tmp_path / "f", call], stdout=subprocess.PIPE) as process:
        try:
            process.stdout.readline()
            usage = idle.Usage(process.pid)
            counts = (idle.count_flushes([process.pid], seconds, tmp_path) for seconds in (0.2, 5 if flushes else 0))
            assert any(each[process.pid] for each in counts) == flushes
            figures = usage.measure()
        finally:
            process.kill()
    assert min(figures["wake-ups/s"], figures["CPU, % of a core"], figures["RSS, MiB"]) > 0


@pytest.mark.nightly
def test_idle_benchmark_measures_served_and_embedded_peers(tmp_path):
    samples = idle.run([Trioquorum, idle.EmbeddedCluster], 1, 0.5, 0, tmp_path)
    assert samples[idle.START].keys() == samples["wake-ups/s"].keys() == {"trioquorum", "cluster()"}
    assert len(samples[idle.COMMAND_RATIO]["trioquorum"]) == idle.COMMAND_RUNS


def test_summary_distinguishes_zero_from_not_measured():
    text = idle.summary({idle.START: {"trioquorum": [1, 2, 6], "java": [8]}, idle.FLUSHES: {"trioquorum": [0]}})
    rows = [[cell.strip() for cell in line.split("|")[2:-1]] for line in text.splitlines()[2:]]
    assert rows == [["2.00 (1.00–6.00)", "8.00", "0.25"], ["0", "–", "–"]]
