"""Descendants of the command that have a process group of their own, as under GNU ``timeout``."""

import os
import signal

import pytest

from tests.kit.launcher import wait_until
from tests.tools.lock.kit import PATH, is_running, signal_watchdog

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.timeout(180)]

STUBBORN = "timeout 100 sh -c 'trap \"\" TERM; echo $$; exec sleep 100'; echo done"


@pytest.mark.parametrize("event", ["SIGTERM", "SIGKILL", "watchdog killed", "znode deleted"])
def test_stray_ends_before_the_release_and_unrelated_processes_survive(wrappers, event):
    """The wrapper inherits one child from a shell, and the command starts one daemon."""
    shell = ["sh", "-c", 'sleep 100 & echo $!; exec "$@"', "sh"]
    script = f"setsid sh -c 'echo $$; exec sleep 100' & read line; {STUBBORN}"
    holder = wrappers.start("--session-timeout", 6, "--", "sh", "-c", script, prefix=shell)
    unrelated = [int(holder.stdout.readline()) for _ in range(2)]
    for pid in unrelated:
        wrappers.callback(os.kill, pid, signal.SIGKILL)
    print(file=holder.stdin, flush=True)
    stray = int(holder.stdout.readline())
    wrappers.callback(lambda: is_running(stray) and os.kill(stray, signal.SIGKILL))

    if event == "watchdog killed":
        signal_watchdog(holder, signal.SIGKILL)
    elif event == "znode deleted":
        wrappers.client.delete(f"{PATH}/{wrappers.contenders()[0]}")
        wait_until("the wrapper exits", lambda: holder.poll() is not None)
    else:
        holder.send_signal(signal.Signals[event])
    wrappers.wait_for_contenders(0)
    assert not is_running(stray)
    assert all(map(is_running, unrelated))
