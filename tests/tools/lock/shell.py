"""An interactive shell on a pseudo-terminal."""

import os
import select
import shlex
import subprocess
from contextlib import ExitStack, contextmanager

from tests.kit.launcher import wait_until

CTRL_C, CTRL_Z, CTRL_BACKSLASH = "\x03", "\x1a", "\x1c"
PROMPT = "prompt> "


class Terminal:
    """The keyboard and the screen of a shell."""

    def __init__(self, fd, wrappers):
        self.fd, self._wrappers, self._unread = fd, wrappers, ""

    def command_line(self, script):
        return shlex.join(self._wrappers.command_line("--", "sh", "-c", script))

    def type(self, text):
        os.write(self.fd, text.encode())

    def expect(self, text):
        """Wait for ``text``, and return the output that precedes it."""

        def has_appeared():
            while select.select([self.fd], [], [], 0)[0]:
                self._unread += os.read(self.fd, 4096).decode()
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


@contextmanager
def open_terminal(wrappers, directory=None):
    with ExitStack() as stack:
        ours, theirs = os.openpty()
        command = ["env", "--default-signal", "setsid", "--ctty", "bash", "--norc", "--noediting", "-ib"]
        environment = os.environ | {"PS1": PROMPT, "HISTFILE": ""}
        shell = subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment, cwd=directory)
        stack.enter_context(shell)
        stack.callback(os.close, ours)  # The hangup ends the shell and its jobs.
        os.close(theirs)
        terminal = Terminal(ours, wrappers)
        terminal.expect(PROMPT)
        yield terminal
