"""Descendants of the command that outlive it, or have their own process group or session."""

import os
import signal
from itertools import product

import pytest

from tests.kit.launcher import WITHIN_S, wait_until
from tests.kit.samples import sample
from tests.tools.lock.kit import LEFTOVERS, PATH, finish, is_running, needs_root, pause, read_state, signal_watchdog

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.timeout(180)]

STUBBORN = "sh -c 'trap \"\" TERM; echo $$; exec sleep 100 >&- 2>&-'"


def delete_znode(wrappers, holder):
    wrappers.client.delete(f"{PATH}/{wrappers.contenders()[0]}")
    holder.wait(WITHIN_S)


EVENTS = {
    "SIGTERM": lambda _, holder: holder.terminate(),
    "SIGHUP": lambda _, holder: holder.send_signal(signal.SIGHUP),
    "SIGKILL": lambda _, holder: holder.kill(),
    "SIGSTOP": lambda _, holder: pause(holder),
    "command killed": lambda _, holder: print(file=holder.stdin, flush=True),
    "watchdog killed": lambda _, holder: signal_watchdog(holder, signal.SIGKILL),
    "znode deleted": delete_znode,
}
IN_CI = [*((event, True) for event in EVENTS if event != "SIGSTOP"), ("watchdog killed", False)]


def read_pid(wrappers, holder):
    """Read a process id from the command's output, and kill that process at the end of the test."""
    pid = int(holder.stdout.readline())
    wrappers.callback(lambda: is_running(pid) and os.kill(pid, signal.SIGKILL))
    return pid


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("event", "inherits_child"), sample(list(product(EVENTS, (True, False))), long=IN_CI), ids=str)
def test_strays_end_before_the_release_and_unrelated_processes_survive(wrappers, event, inherits_child):
    """The wrapper either inherits a child from a shell, or has a stray without the token, as under ``su -``."""
    shell = ["sh", "-c", 'sleep 100 & echo $!; exec "$@"', "sh"] if inherits_child else []
    launchers = ["timeout 100", "setsid", "setsid --fork" if inherits_child else "env -i setsid --fork"]
    jobs = "".join(f"{launcher} {STUBBORN} & " for launcher in launchers)
    script = f"trap 'exit 0' TERM; trap 'exit 1' HUP; {jobs} read line; kill -KILL $$"
    holder = wrappers.start(
        "--session-timeout", 6, "--", "sh", "-c", script, prefix=["env", "--default-signal", *shell]
    )
    unrelated = [read_pid(wrappers, holder)] if inherits_child else []
    strays = [read_pid(wrappers, holder) for _ in launchers]
    EVENTS[event](wrappers, holder)
    wrappers.wait_for_contenders(0)
    assert not any(map(is_running, strays))
    assert all(map(is_running, unrelated))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("code", [0, 3])
def test_daemon_of_a_finished_command_stays(wrappers, code):
    holder = wrappers.start("--", "sh", "-c", f"setsid {STUBBORN} & read line; exit {code}")
    daemon = read_pid(wrappers, holder)
    assert finish(holder, "\n") == (code, "", "")
    assert is_running(daemon)


def test_daemon_stays_if_the_command_finishes_after_a_reload(wrappers):
    script = f"trap 'reloaded=1' HUP; setsid {STUBBORN} & until [ $reloaded ]; do sleep 0.05; done"
    holder = wrappers.start("--", "sh", "-c", script, prefix=["env", "--default-signal"])
    daemon = read_pid(wrappers, holder)
    holder.send_signal(signal.SIGHUP)
    assert finish(holder) == (0, "", "")
    assert is_running(daemon)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("event", ["SIGTERM", "znode deleted"])
def test_daemon_stays_if_the_wait_for_other_children_is_interrupted(wrappers, event):
    holder = wrappers.start("--", "sh", "-c", f"sleep 100 & echo $!; echo $$; setsid {STUBBORN} &")
    child, command, daemon = (read_pid(wrappers, holder) for _ in range(3))
    # A signal that arrives while the command is still a zombie counts as stopping it, which ends its daemons.
    wait_until("the watchdog reaps the command", lambda: read_state(command) == "X")
    EVENTS[event](wrappers, holder)
    finish(holder)
    assert (is_running(child), is_running(daemon)) == (False, True)


@pytest.mark.daily
def test_child_may_finish_within_the_default_grace_period(wrappers):
    assert wrappers.run("--", "sh", "-c", "(sleep 2; echo written) &") == (0, "written\n", "")


def test_job_of_a_terminated_shell_cleans_up(wrappers):
    job = "trap 'echo clean; exit' TERM; echo; while :; do sleep 0.05; done 2>/dev/null"
    holder = wrappers.start("--", "sh", "-c", 'sh -c "$0"; echo next', job)
    holder.stdout.readline()
    holder.terminate()
    assert finish(holder) == (128 + signal.SIGTERM, "clean\n", LEFTOVERS)


def test_report_to_a_closed_pipe_does_not_change_the_exit_code(wrappers):
    holder = wrappers.start("--session-timeout", 6, "--", "sh", "-c", "sleep 100 & exit 3")
    holder.stderr.close()
    assert holder.wait(WITHIN_S) == 3


@pytest.mark.daily
@needs_root
def test_end_is_not_reported_while_a_descendant_of_another_user_lives(wrappers):
    script = f"setsid setpriv --reuid 65534 {STUBBORN} & wait"
    holder = wrappers.start("--", "sh", "-c", script, prefix=["setpriv", "--bounding-set", "-kill"])
    stray = read_pid(wrappers, holder)
    wrappers.client.delete(f"{PATH}/{wrappers.contenders()[0]}")
    assert "have survived SIGKILL" in holder.stderr.readline()
    os.kill(stray, signal.SIGKILL)
    assert "the command was ended" in holder.stderr.readline()


def start_with_foreign_process(wrappers, launcher):
    """Start a wrapper whose command has a child that it may not signal. Return the wrapper and that child's id."""
    script = f"setpriv --reuid 65534 {launcher} {STUBBORN} & read line; kill -KILL $$"
    prefix = ["env", "--default-signal", "setpriv", "--bounding-set", "-kill"]
    holder = wrappers.start("--session-timeout", 6, "--", "sh", "-c", script, prefix=prefix)
    return holder, read_pid(wrappers, holder)


@pytest.mark.daily
@needs_root
@pytest.mark.parametrize(
    "event", sample([event for event in EVENTS if event not in ("SIGKILL", "SIGSTOP")], long=["SIGTERM"])
)
def test_daemon_of_another_user_is_named_and_left_running(wrappers, event):
    holder, daemon = start_with_foreign_process(wrappers, "setsid")
    EVENTS[event](wrappers, holder)
    holder.wait(WITHIN_S)
    assert holder.stderr.read().endswith(f"still run without the lock: pid {daemon} (sleep)\n")
    assert (is_running(daemon), wrappers.contenders()) == (True, [])


@pytest.mark.daily
@needs_root
@pytest.mark.parametrize("launcher", sample(["env", "timeout 100"], long=["timeout 100"]))
def test_job_of_another_user_keeps_the_lock_until_a_further_signal(wrappers, launcher):
    holder, job = start_with_foreign_process(wrappers, launcher)
    holder.terminate()
    assert f"`kill {holder.pid}` ends this wait" in holder.stderr.readline()
    assert wrappers.run("--timeout", 7, "--", "true")[0] == 75
    holder.terminate()
    assert holder.wait(WITHIN_S) == 128 + signal.SIGTERM
    assert "still run without the lock" in holder.stderr.readline()
    assert (is_running(job), wrappers.contenders()) == (True, [])
