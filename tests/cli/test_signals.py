"""Signals that arrive while a command is starting or running."""

import signal
import subprocess
import sys

import pytest

from trioquorum.client.blocking import Client
from trioquorum.simulator.campaign import Choice, campaign, seed_range
from trioquorum.simulator.simulation import Report
from trioquorum.testing import ZooKeeper

SIGNALLED_WHILE_IT_LOADS = """
import os, signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)  # a test that runs in the background inherits none
from trioquorum.cli import main

class Finder:
    module, number = sys.argv[1], int(sys.argv[2])

    @classmethod
    def find_spec(cls, name, *_):
        if name == cls.module:
            os.kill(os.getpid(), cls.number)

sys.meta_path.insert(0, Finder)
sys.argv[1:3] = []
main()
"""


def ending(module: str, number: signal.Signals, *words: str) -> tuple[int, str]:
    """Signal a command while it imports ``module``; return its exit code and output."""
    command = [sys.executable, "-c", SIGNALLED_WHILE_IT_LOADS, module, str(int(number)), *words]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=50)
    return ran.returncode, ran.stdout + ran.stderr


@pytest.mark.sampled(3)
@pytest.mark.realtime
@pytest.mark.parametrize("module", ["trioquorum.cli.commands", "trio", "trioquorum.server.peer.run"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.slow
def test_signal_during_server_startup_exits_cleanly(module: str, number: signal.Signals) -> None:
    assert ending(module, number, "serve") == (0, "")


@pytest.mark.slow
@pytest.mark.realtime
def test_interrupted_command_exits_without_traceback() -> None:
    assert ending("trioquorum.cli.commands", signal.SIGINT, "status", "--hosts", "127.0.0.1:1") == (130, "")
    assert ending("trioquorum.cli.commands", signal.SIGTERM, "status", "--hosts", "127.0.0.1:1") == (143, "")
    code, said = ending("trioquorum.simulator.campaign", signal.SIGINT, "simulate", "--seed", "7")
    assert (code, said) == (130, "trioquorum: interrupted\n")


@pytest.mark.sampled(1)
@pytest.mark.long
@pytest.mark.parametrize("jobs", [1, 2])
def test_interrupted_campaign_returns_partial_summary(jobs: int) -> None:
    def interrupt(report: Report) -> None:
        del report
        raise KeyboardInterrupt

    summary = campaign(seed_range(3, 100), Choice(safety_s=1.0, kinds=()), jobs=jobs, done=interrupt)
    assert (summary.seeds, summary.interrupted) == (1, True)


INTERRUPTED_WHILE_A_TASK_GROUP_OPENS = """
import signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)
from trioquorum.cli import main

is_holding = False

def on_call(frame, event, _):
    global is_holding
    is_holding |= frame.f_code.co_qualname == "CommandContext.hold"
    if is_holding and event == "call" and frame.f_code.co_qualname == "CancelScope.__new__":
        if frame.f_back.f_code.co_qualname == "TaskGroup.__aenter__":
            sys.setprofile(None)
            signal.raise_signal(signal.SIGINT)

sys.setprofile(on_call)
main()
"""


@pytest.mark.realtime
@pytest.mark.slow
def test_follow_exits_cleanly_if_it_is_interrupted_while_it_reads_a_change():
    with ZooKeeper() as server, Client(server.hosts) as client:
        client.create("/app")
        command = [
            sys.executable,
            "-c",
            INTERRUPTED_WHILE_A_TASK_GROUP_OPENS,
            "follow",
            "/app",
            "--hosts",
            server.hosts,
        ]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
            try:
                assert process.stderr.readline().startswith("following")
                client.set("/app", b"changed")
                assert (process.communicate(timeout=50)[1], process.returncode) == ("", 0)
            finally:
                process.kill()
