"""``trioquorum lock`` in an interactive shell on a pseudo-terminal."""

import os
import select
import shlex
import subprocess
from contextlib import ExitStack

import pytest

from tests.kit.launcher import wait_until
from tests.tools.lock.kit import PATH
from trioquorum.client.blocking import Lock

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.timeout(180)]

CTRL_C, CTRL_Z = "\x03", "\x1a"
PROMPT = "prompt> "

ECHO_LINES = 'while read line; do echo "got $line"; done'


class Terminal:
    """The keyboard and the screen of a shell."""

    def __init__(self, fd, wrappers):
        self._fd, self._wrappers, self._unread = fd, wrappers, ""

    def command_line(self, script):
        return shlex.join(self._wrappers.command_line("--", "sh", "-c", script))

    def type(self, text):
        os.write(self._fd, text.encode())

    def expect(self, text):
        """Wait for ``text``, and return the output that precedes it."""

        def has_appeared():
            while select.select([self._fd], [], [], 0)[0]:
                self._unread += os.read(self._fd, 4096).decode()
            return text in self._unread

        try:
            wait_until(f"the terminal shows {text!r}", has_appeared, 60)
        finally:
            print(self._unread)
        before, _, self._unread = self._unread.partition(text)
        return before

    def expect_exit_code(self, code):
        self.expect(PROMPT)
        self.type("echo code $?\n")
        self.expect(f"code {code}\r")


@pytest.fixture
def terminal(wrappers):
    with ExitStack() as stack:
        ours, theirs = os.openpty()
        command = ["env", "--default-signal", "setsid", "--ctty", "bash", "--norc", "--noediting", "-ib"]
        environment = os.environ | {"PS1": PROMPT, "HISTFILE": ""}
        shell = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment)
        stack.enter_context(shell)
        stack.callback(os.close, ours)  # The hangup ends the shell and its jobs.
        os.close(theirs)
        terminal = Terminal(ours, wrappers)
        terminal.expect(PROMPT)
        yield terminal


def test_waiter_names_the_holder_once_and_the_command_reads_input_and_a_password(terminal, wrappers):
    script = f'stty -echo </dev/tty; read it </dev/tty; stty echo; echo "length ${{#it}}"; {ECHO_LINES}'
    with Lock(wrappers.client, PATH, "host-a\x1b[2J"):
        terminal.type(f"{terminal.command_line(script)}\n")
        terminal.expect(f"trioquorum: waiting for {PATH}, which is held by host-a\\x1b[2J\r")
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


def test_pipeline_keeps_the_terminal_if_the_command_does_not_use_it(terminal):
    pager = 'read line; read key </dev/tty; echo "pager $key"; cat'
    terminal.type(f"{terminal.command_line('echo; exec sleep 100')} | sh -c '{pager}'\nq\n")
    terminal.expect("pager q")
    terminal.type(CTRL_C)
    terminal.expect_exit_code(130)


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
