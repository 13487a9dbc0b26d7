"""The commands in a real terminal of 80 columns, and the prompt, against both kinds of servers."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from tests.client.servers import KINDS, place
from tests.kit.launcher import wait_until
from tests.kit.samples import sample

__all__ = ["place"]

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.long,
    pytest.mark.skipif(shutil.which("tmux") is None, reason="no tmux"),
    pytest.mark.timeout(180),
]
WAIT_S = 40


class Terminal:
    """A shell in tmux. ``type`` sends a line; ``until`` waits for text on the screen."""

    def __init__(self, hosts, folder):
        self.socket = str(folder / "tmux")
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {**os.environ, "PATH": path, "ZOOKEEPER_HOSTS": hosts, "PS1": "# ", "ENV": ""}
        self.tmux("-f", "/dev/null", "new-session", "-d", "-x", "80", "-y", "60", "sh", env=environment)

    def tmux(self, *words, env=None):
        done = subprocess.run(["tmux", "-S", self.socket, *words], env=env, capture_output=True, text=True, check=True)
        return done.stdout

    def press(self, *keys):
        self.tmux("send-keys", *keys)

    def type(self, line):
        self.tmux("send-keys", "-l", line)
        self.press("Enter")

    def until(self, shown):
        """Wait until a line, or the text after the shell prompt, starts with ``shown``; return the screen."""

        def found():
            screen = self.tmux("capture-pane", "-p").rstrip("\n")
            return screen if any(line.removeprefix("# ").startswith(shown) for line in screen.splitlines()) else None

        return wait_until(f"the terminal shows {shown!r}", found, WAIT_S)


@pytest.fixture
def terminal(place, tmp_path):
    terminal = Terminal(f"{place.hosts}/{uuid4().hex}", tmp_path)
    try:
        yield terminal
    finally:
        terminal.tmux("kill-server")


@pytest.mark.daily
@pytest.mark.parametrize("place", sample(KINDS, long=["three"]), indirect=True)
def test_znode_commands_in_real_terminal(terminal):
    terminal.type("trioquorum create / && trioquorum create /a \"$(printf 'x\\033[31my')\"")
    terminal.until("/a")
    terminal.type("clear; trioquorum get /a; trioquorum stat /a; trioquorum tree --data; trioquorum acl /a; echo end.")
    screen = terminal.until("end.")
    assert "x\\x1b[31my" in screen
    assert "\n  a  x\\x1b[31my\n" in screen
    assert "\nworld:anyone:rwcda\n" in screen
    terminal.type("clear; trioquorum follow / &")
    terminal.until("following /")
    terminal.type("trioquorum set /a new; trioquorum delete /a; trioquorum ls; trioquorum get /a; echo $?.")
    screen = terminal.until("5.")
    assert "changed /a  new" in screen
    assert "deleted /a" in screen
    terminal.type("clear; fg")
    terminal.until("trioquorum follow /")
    terminal.press("C-c")
    terminal.type("echo code $?")
    terminal.until("code 0")


@pytest.mark.sampled(1)
def test_help_fits_80_columns_without_truncation(terminal):
    terminal.type("clear; trioquorum --help | tail -n +9 | head -42")
    screen = terminal.until("  tasks")
    commands = screen[screen.index("\nRun servers:") :].splitlines()
    assert commands[2].startswith("  serve ")
    assert "..." not in "".join(commands)


def test_interactive_shell(terminal):
    terminal.type("clear; trioquorum")
    terminal.until(">")
    terminal.type("create /")
    terminal.until("/")
    terminal.type("create -e /colour blue")
    terminal.until("/colour")
    terminal.press("ge", "Tab", "/co", "Tab", "Enter")
    screen = terminal.until("blue")
    assert "> get /colour" in screen
    terminal.type("get '/a")
    terminal.until("trioquorum: quotes must enclose a whole word")
    terminal.type("get /none")
    terminal.until("trioquorum: there is no znode /none")
    terminal.type("login digest ann:secret")
    terminal.type("whoami")
    terminal.until("digest:ann")
    terminal.type("follow /")
    terminal.until("following /")
    terminal.press("C-c")
    terminal.type("nonsense")
    terminal.until("Error: No such command")
    terminal.type("help get")
    terminal.until("  Print the value")
    terminal.type("quit")
    terminal.until("#")
    terminal.type("clear; trioquorum ls; echo; echo end.")
    assert "colour" not in terminal.until("end.")
