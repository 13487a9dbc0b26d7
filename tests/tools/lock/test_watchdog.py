"""The watchdog alone, with the test in the role of the wrapper."""

import select
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from trioquorum.client import clock
from trioquorum.tools.lock import watchdog
from trioquorum.tools.lock.watchdog import Channel, Message, elapsed_s, encode_message

pytestmark = pytest.mark.realtime

STUBBORN = "trap 'echo terminated' TERM; echo started; while :; do sleep 0.05; done 2>/dev/null"


class Supervised:
    """A watchdog process that has received the command ``sh -c script``."""

    def __init__(self, stack, script):
        ours, theirs = socket.socketpair()
        with theirs:
            command = [sys.executable, "-S", "-P", watchdog.__file__, str(theirs.fileno())]
            process = subprocess.Popen(
                command, pass_fds=[theirs.fileno()], stdout=subprocess.PIPE, text=True, start_new_session=True
            )
        self.output = stack.enter_context(process).stdout
        self.channel = Channel(stack.enter_context(ours))
        stack.callback(self.channel.send, Message.LEASE, 0, 0)
        self.channel.send(Message.COMMAND, *(word.encode().hex() for word in ("sh", "-c", script)))

    def start(self, left_s, *more, grace_s=100):
        """Send a lease, the request to start, and ``more``, all at once."""
        messages = [(Message.LEASE, elapsed_s() + left_s, grace_s), (Message.START, 1), *more]
        self.channel.socket.sendall(b"".join(encode_message(*each) for each in messages))

    def reports(self):
        """Wait for the watchdog's exit, and return the values of its reports by kind."""
        found = {}
        while not self.channel.is_closed:
            select.select([self.channel.socket], [], [])
            found |= {kind: values for kind, *values in self.channel.receive()}
        return found


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def test_clock_is_that_of_the_lease():
    assert clock.elapsed_s() <= elapsed_s() <= clock.elapsed_s()


@pytest.mark.parametrize(("left_s", "more"), [(-1, []), (99, []), (1000, [(Message.SIGNAL, signal.SIGUSR1)])])
def test_nothing_starts_after_a_signal_or_near_the_end_of_the_lease(stack, left_s, more):
    command = Supervised(stack, "echo started")
    command.start(left_s, *more)
    assert command.reports()[Message.ENDED] != [0]
    assert command.output.read() == ""


def test_sigterm_is_sent_once_in_the_grace_period_and_sigkill_at_the_end_of_the_lease(stack):
    command = Supervised(stack, STUBBORN)
    command.start(1000)
    assert command.output.readline() == "started\n"
    command.channel.send(Message.LEASE, elapsed_s() + 100.2, 100)
    assert command.output.readline() == "terminated\n"
    command.channel.send(Message.LEASE, end := elapsed_s() + 0.3, 100)
    assert command.reports()[Message.ENDED] == [None]
    assert elapsed_s() >= end
    assert command.output.read() == ""


def test_command_that_exits_cleanly_after_sigterm_still_counts_as_ended_by_the_watchdog(stack):
    command = Supervised(stack, "trap 'exit 0' TERM; echo; while :; do sleep 0.05; done 2>/dev/null")
    command.start(1000)
    command.output.readline()
    command.channel.send(Message.LEASE, elapsed_s() + 99, 100)
    assert command.reports()[Message.ENDED] == [None]


@pytest.mark.slow
def test_stopped_child_that_outlives_the_command_cleans_up(stack):
    child = "trap 'echo clean; exit' TERM; kill -STOP $$; sleep 100"
    stopped = 'until grep -q "^State:.T" /proc/$!/status; do sleep 0.01; done'
    command = Supervised(stack, f"trap '' HUP; sh <<'END' &\n{child}\nEND\n{stopped}; exit 3")
    command.start(1000, grace_s=2)
    assert command.reports()[Message.ENDED] == [3]
    assert command.output.read() == "clean\n"


def test_child_that_writes_the_output_may_finish(stack):
    command = Supervised(stack, "(sleep 0.05; echo written) & exit 3")
    command.start(1000)
    assert command.reports()[Message.ENDED] == [3]
    assert command.output.read() == "written\n"


@pytest.mark.slow
def test_child_in_another_process_group_gets_sigterm(stack):
    child = "trap 'echo clean; exit' TERM; echo; for i in $(seq 200); do sleep 0.05; done 2>/dev/null"
    command = Supervised(stack, f"timeout 100 sh <<'END'; echo done\n{child}\nEND")
    command.start(1000)
    command.output.readline()
    command.channel.send(Message.SIGNAL, signal.SIGTERM)
    assert command.reports()[Message.ENDED] == [-signal.SIGTERM]
    assert command.output.readline() == "clean\n"
