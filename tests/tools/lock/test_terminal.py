"""``trioquorum lock`` in an interactive shell on a pseudo-terminal."""

import os
import shlex
import signal

import pytest

from tests.kit.launcher import wait_until
from tests.tools.lock.kit import PATH
from tests.tools.lock.shell import CTRL_C, CTRL_Z, open_terminal
from trioquorum.client.blocking import Lock, TimedLease

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.timeout(180)]

ECHO_LINES = 'while read line; do echo "got $line"; done'
TERMINAL_USES = {"SIGTTIN": "read key </dev/tty", "SIGTTOU": "stty echo </dev/tty; read key </dev/tty"}


@pytest.fixture
def terminal(wrappers, tmp_path):
    with open_terminal(wrappers, tmp_path) as terminal:
        yield terminal


def test_skipped_command_is_explained(terminal, wrappers):
    assert TimedLease(wrappers.client, f"{PATH}/once-per").take("host-a", 600)
    terminal.type(f"{shlex.join(wrappers.command_line('--once-per', 600, '--', 'false'))}\n")
    terminal.expect("trioquorum: skipped the command, because it was already started in the period that ends at 20")
    terminal.expect(f" UTC; to end that period now, delete the znode {PATH}/once-per/lease_holder\r")
    terminal.expect_exit_code(0)


def test_waiter_names_the_holder_once_and_the_command_reads_input_and_a_password(terminal, wrappers):
    script = f'stty -echo </dev/tty; read it </dev/tty; stty echo; echo "length ${{#it}}"; {ECHO_LINES}'
    with Lock(wrappers.client, PATH, "host-a\x1b[2J"):
        terminal.type(f"{terminal.command_line(script)}\n")
        terminal.expect(
            f"trioquorum: waiting for {PATH}, which is held by host-a\\x1b[2J; --timeout limits this wait\r"
        )
    terminal.type("secret\n")
    assert "waiting" not in terminal.expect("length 6")
    terminal.type("one\n")
    terminal.expect("got one")
    terminal.type(CTRL_C)
    terminal.expect_exit_code(130)


def test_script_has_the_terminal_again_after_the_command(terminal):
    line = terminal.command_line('read line; echo "inner $line"')
    terminal.type(f"""sh -c {shlex.quote(f'{line}; read line; echo "outer $line"')}\none\n""")
    assert "waiting" not in terminal.expect("inner one")
    terminal.type("two\n")
    terminal.expect("outer two")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("pipe", ["2>&1 >/dev/tty |", "|"])
def test_pipeline_keeps_the_terminal_if_the_command_does_not_use_it(terminal, pipe):
    pager = 'read line; read key </dev/tty; echo "pager $key"; cat'
    terminal.type(f"{terminal.command_line('echo; echo >&2; exec sleep 100')} {pipe} sh -c '{pager}'\nq\n")
    terminal.expect("pager q")
    terminal.type(CTRL_C)
    terminal.expect_exit_code(130)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("use", TERMINAL_USES)
@pytest.mark.parametrize("ending", ["", "&"], ids=["foreground", "background"])
def test_caller_that_uses_the_terminal_does_not_stop_the_wrapper(terminal, wrappers, tmp_path, use, ending):
    job = terminal.command_line("touch started; until [ -e finish ]; do sleep 0.05; done; exit 3")
    os.mkfifo(tmp_path / "ask")
    caller = f'{job} </dev/tty & read go <ask; {TERMINAL_USES[use]}; wait $!; echo "$key $?"'
    terminal.type(f"sh -c {shlex.quote(caller)} {ending}\n")
    wait_until("the command starts", (tmp_path / "started").exists)
    (tmp_path / "ask").write_text("\n")
    terminal.expect("Stopped")
    (tmp_path / "finish").touch()
    assert wrappers.run("--timeout", 15, "--", "true")[0] == 0  # A stopped wrapper could not release the lock.
    terminal.type("fg\nyes\n")
    terminal.expect("yes 3")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("use", TERMINAL_USES)
def test_pager_gets_the_terminal_back_after_a_prompt(terminal, use):
    """On a busy machine, this sometimes meets the limit that ``Watchdog._resume_wrapper`` describes, and times out."""
    pager = f'read line; {TERMINAL_USES[use]}; echo "pager $line $key"; exec cat'
    terminal.type(f"{terminal.command_line('read it; echo $it; exec sleep 100')} | sh -c '{pager}'\nsecret\nq\n")
    assert "Stopped" not in terminal.expect("pager secret q")
    terminal.type(CTRL_C)
    terminal.expect_exit_code(130)


def test_shell_notices_a_pager_in_the_background(terminal):
    pager = 'read line; read key </dev/tty; echo "pager $key"'
    terminal.type(f"{terminal.command_line('echo; exec sleep 100')} | sh -c '{pager}' &\n")
    terminal.expect("Stopped")
    terminal.type("fg\nq\n")
    terminal.expect("pager q")


def test_suspended_waiter_continues_to_wait(terminal, wrappers):
    with Lock(wrappers.client, PATH):
        terminal.type(f"{terminal.command_line('exit 3')}\n")
        terminal.expect("waiting for")
        terminal.type(CTRL_Z)
        terminal.expect("Stopped")
        terminal.type("fg; echo code $?\n")
    terminal.expect("code 3")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("number", "code"), [(signal.SIGCONT, 3), (signal.SIGKILL, 137)])
def test_wrapper_continues_when_another_process_resumes_or_kills_the_stopped_command(terminal, number, code):
    terminal.type(f"{terminal.command_line('echo pid$((1))=$$.; kill -STOP $$; exit 3')}\n")
    terminal.expect("pid1=")
    pid = int(terminal.expect("."))
    terminal.expect("Stopped")
    os.kill(pid, number)
    terminal.expect(f"Exit {code}")


def test_job_control(terminal):
    terminal.type(f"{terminal.command_line(ECHO_LINES)} &\n")
    terminal.expect("Stopped")  # A background job that reads the terminal.
    for word in ("one", "two"):
        terminal.type("fg\n")
        terminal.expect("trioquorum lock")
        terminal.type(f"{word}\n")
        terminal.expect(f"got {word}")
        terminal.type(CTRL_Z)
        terminal.expect("Stopped")
    terminal.type("kill %1\n")
    terminal.expect("Exit 143")
