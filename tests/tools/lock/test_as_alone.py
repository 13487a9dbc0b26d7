"""Each test runs a program alone and under ``trioquorum lock``, and requires the same result from both."""

import os
import re
import shlex
import signal
import subprocess
import sys
import termios
from itertools import product

import pytest

from tests.kit.launcher import wait_until
from tests.kit.samples import sample
from tests.tools.lock.kit import finish, is_running, needs_root, read_state
from tests.tools.lock.shell import CTRL_BACKSLASH, CTRL_C, CTRL_Z, PROMPT, open_terminal
from trioquorum.tools.lock.wrapper import FORWARDED_SIGNALS

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.timeout(180)]


@pytest.fixture
def compare(wrappers):
    """Return a function that calls ``observe(prefix)`` without and with the lock, and returns the common result."""

    def compare(observe, locks=1):
        alone = observe([])
        outer = [word for level in range(1, locks) for word in wrappers.command_line("--", path=f"/outer{level}")]
        assert observe([*outer, *wrappers.command_line("--")]) == alone
        return alone

    return compare


def start(wrappers, *words):
    """Start a program in a new session, and wait for its first line."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    process = subprocess.Popen(["env", "--default-signal", *words], text=True, start_new_session=True, **pipes)
    wrappers.enter_context(process)
    wrappers.callback(process.kill)
    process.stdout.readline()
    return process


# Signals

SERVER = """
import os, signal, sys
numbers = [signal.Signals[name] for name in sys.argv[1:]]
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
if os.fork():
    print(flush=True)
    for _ in numbers:
        print(signal.Signals(signal.sigwait(numbers)).name, flush=True)
    os.wait()
else:
    input()
print(sorted(number.name for number in signal.sigpending()))
"""
SIGNALS = sorted([*FORWARDED_SIGNALS, "SIGWINCH"])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("for_group", [SIGNALS[::2], SIGNALS[1::2]], ids=" ".join)
def test_worker_of_a_server_gets_only_the_signals_to_the_group(wrappers, compare, for_group):
    def observe(prefix):
        server = start(wrappers, *prefix, sys.executable, "-c", SERVER, *SIGNALS)
        for name in SIGNALS:
            (os.killpg if name in for_group else os.kill)(server.pid, signal.Signals[name])
            assert server.stdout.readline() == f"{name}\n"
        return finish(server, "\n")

    assert compare(observe) == (0, f"{for_group}\n[]\n", "")


def test_script_with_a_trap_and_tee(wrappers, compare):
    script = "exec > >(tee /dev/null); trap 'sleep 0.1; echo clean; exit 3' TERM; echo; while :; do sleep 0.05; done"

    def observe(prefix):
        process = start(wrappers, *prefix, "bash", "-c", script)
        process.terminate()
        return finish(process)

    assert compare(observe) == (3, "clean\n", "")


def test_timeout_interrupts_the_foreground_child_of_a_script_with_a_trap(wrappers, compare):
    script = "trap 'trap \"\" TERM; echo clean; exit' TERM; sh -c 'echo; exec sleep 1000'"

    def observe(prefix):
        process = start(wrappers, "timeout", "1000", *prefix, "sh", "-c", script)
        process.send_signal(signal.SIGALRM)
        return finish(process)[:2]

    assert compare(observe) == (124, "clean\n")


# The terminal

PROGRAM = """
import os, signal, sys
def show(text):
    os.write(2, f"<{text}>\\n".encode())
if "catches" in sys.argv:
    signal.signal(signal.SIGINT, lambda *_: os._exit(1))
    signal.signal(signal.SIGTSTP, lambda *_: signal.raise_signal(signal.SIGSTOP))
else:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
signal.signal(signal.SIGWINCH, lambda *_: show("resized"))
signal.signal(signal.SIGUSR1, lambda *_: os._exit(4))
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)  # Python misses a signal that arrives just before a blocking call.
os.write(2, f"pid {os.getpid()};".encode())
while "prompts" not in sys.argv:
    signal.pause()
if "cautious" not in sys.argv or os.tcgetpgrp(0) == os.getpgrp():
    show(input())
"""
CALLERS = {
    "shell": "JOB",
    "redirection": "JOB >/dev/null",
    "pipeline": "JOB | cat",
    "shell loop": 'for step in 1 2; do [ $step = 2 ] || JOB; echo "<$step>"; done',
    "bash loop": """bash -c 'for step in 1 2; do [ $step = 2 ] || "$@"; echo "<$step>"; done' - JOB""",
    "sh loop": """sh -c 'for step in 1 2; do [ $step = 2 ] || "$@"; echo "<$step>"; done' - JOB""",
}


@pytest.fixture
def compare_at_terminal(wrappers, compare, tmp_path):
    """Return a function that runs ``PROGRAM``, calls ``act(terminal, pid)``, and compares the output and exit code.

    The words ``outside`` precede the wrappers, and the words ``inside`` follow them.
    """
    (tmp_path / "program.py").write_text(PROGRAM)

    def compare_at_terminal(caller, arguments, act, *, locks=1, outside=(), inside=()):
        def observe(prefix):
            with open_terminal(wrappers, tmp_path) as terminal:
                job = shlex.join([*outside, *prefix, *inside, sys.executable, "-S", "program.py", *arguments.split()])
                terminal.type(f"ulimit -c 0; {CALLERS[caller].replace('JOB', job)}\n")
                terminal.expect("pid ")
                pid = int(terminal.expect(";"))
                act(terminal, pid)
                output = terminal.expect(PROMPT)
                wait_until("the program ends", lambda: not is_running(pid))
                terminal.type('echo "<$?>"\n')
                return re.findall(r"<(\w+)>", output + terminal.expect(PROMPT))

        return compare(observe, locks)

    return compare_at_terminal


@pytest.mark.sampled(2)
@pytest.mark.parametrize("caller", ["shell", "redirection", "sh loop", "pipeline"])
def test_prompt(compare_at_terminal, caller):
    arguments = "prompts" if caller == "pipeline" else "prompts cautious"
    assert compare_at_terminal(caller, arguments, lambda terminal, _: terminal.type("yes\n"))[0] == "yes"


KEY_CASES = list(product(CALLERS, ("idle", "prompts", "catches", "prompts catches")))
KEY_CASES_IN_CI = [("shell loop", "idle"), ("bash loop", "prompts"), ("sh loop", "catches"), ("pipeline", "idle")]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("caller", "arguments"), sample(KEY_CASES, long=KEY_CASES_IN_CI), ids=str)
def test_ctrl_c(compare_at_terminal, caller, arguments):
    assert compare_at_terminal(caller, arguments, lambda terminal, _: terminal.type(CTRL_C))


NESTED_CASES = list(product(CALLERS, ("idle", "catches"), (2, 3)))
NESTED_CASES_IN_CI = [("bash loop", "idle", 2), ("sh loop", "catches", 3)]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("caller", "arguments", "locks"), sample(NESTED_CASES, long=NESTED_CASES_IN_CI), ids=str)
def test_ctrl_c_under_nested_locks(compare_at_terminal, caller, arguments, locks):
    assert compare_at_terminal(caller, arguments, lambda terminal, _: terminal.type(CTRL_C), locks=locks)


def test_sigint_from_timeout_does_not_end_the_calling_script(compare_at_terminal):
    def expire(_, pid):
        os.kill(os.getpgid(pid), signal.SIGALRM)

    assert compare_at_terminal("sh loop", "idle", expire, inside=["timeout", "-s", "INT", "100"]) == ["1", "2", "0"]


# The capability lets the other user read the interpreter and the sources, wherever they are.
AS_OTHER_USER = ["setpriv", "--reuid=65534", "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]


@pytest.mark.sampled(1)
@needs_root
@pytest.mark.parametrize("outside", [AS_OTHER_USER, ["runuser", "-u", "root", "--", *AS_OTHER_USER]], ids=len)
def test_ctrl_c_ends_a_script_that_the_wrapper_may_not_signal(compare_at_terminal, outside):
    assert compare_at_terminal("sh loop", "idle", lambda terminal, _: terminal.type(CTRL_C), outside=outside) == ["130"]


@needs_root
def test_command_starts_in_the_foreground_below_runuser(compare_at_terminal):
    def answer(terminal, _):
        terminal.type("yes\n")

    outside = ["runuser", "-u", "root", "--", *AS_OTHER_USER]
    assert compare_at_terminal("shell", "prompts cautious", answer, outside=outside) == ["yes", "0"]


def test_ctrl_backslash_ends_the_calling_loop(compare_at_terminal):
    assert compare_at_terminal("sh loop", "idle", lambda terminal, _: terminal.type(CTRL_BACKSLASH)) == ["131"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("case", list(product(("shell", "pipeline", "sh loop"), ("idle", "catches"))), ids=str)
def test_ctrl_z_and_a_resized_window(compare_at_terminal, case):
    def act(terminal, pid):
        for rows in (30, 40):
            terminal.type(CTRL_Z)
            terminal.expect(PROMPT)
            wait_until("the program stops", lambda: read_state(pid) == "T")
            terminal.type("fg\n")
            wait_until("the program continues", lambda: read_state(pid) != "T")
            termios.tcsetwinsize(terminal.fd, (rows, 80))
            terminal.expect("<resized>")
        os.kill(pid, signal.SIGUSR1)

    assert compare_at_terminal(*case, act)[-1] == ("4" if case[0] == "shell" else "0")


def test_sigstop_for_the_command_does_not_stop_the_calling_script(compare_at_terminal):
    def act(terminal, pid):
        os.kill(pid, signal.SIGSTOP)
        wait_until("the program stops", lambda: read_state(pid) == "T")
        wait_until("the command's own group loses the terminal", lambda: os.tcgetpgrp(terminal.fd) != pid)
        os.kill(pid, signal.SIGCONT)
        terminal.type("true\n")

    assert compare_at_terminal("sh loop", "prompts", act) == ["true", "1", "2", "0"]


def test_sigstop_for_the_foreground_group_stops_the_calling_script(compare_at_terminal):
    def act(terminal, pid):
        os.killpg(os.getpgid(pid), signal.SIGSTOP)
        wait_until("the program stops", lambda: read_state(pid) == "T")  # Until then, it could read the shell's input.
        terminal.expect(PROMPT)
        terminal.type("fg\n")
        wait_until("the program continues", lambda: read_state(pid) != "T")
        terminal.type("true\n")

    assert "true" in compare_at_terminal("sh loop", "prompts", act)
