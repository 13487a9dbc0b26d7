"""Whatever happens to a wrapper, its command has ended before the next one starts."""

import os
import signal
import subprocess

import pytest

from tests.kit.launcher import Zookeeper, free_ports, java_missing, wait_until
from tests.kit.lock_workers import find_watchdog
from tests.kit.processes import Ensemble
from tests.kit.relays import SilenceableRelay
from tests.kit.samples import sample
from tests.tools.lock.kit import LEFTOVERS, PATH, PROGRAM, Wrappers, finish, is_running, pause, signal_watchdog
from trioquorum.client.blocking import Client

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.timeout(180)]

SESSION_TIMEOUT = ("--session-timeout", 6)

EVENTS = {
    "SIGTERM": (lambda holder, *_: holder.terminate(), 128 + signal.SIGTERM),
    "SIGHUP": (lambda holder, *_: holder.send_signal(signal.SIGHUP), 128 + signal.SIGHUP),
    "SIGKILL": (lambda holder, *_: holder.kill(), -signal.SIGKILL),
    "SIGKILL to the group": (lambda holder, *_: os.killpg(holder.pid, signal.SIGKILL), -signal.SIGKILL),
    "SIGSTOP": (lambda holder, *_: pause(holder), 76),
    "partition": (lambda _, relay, __: relay.silence(), 76),
    "child outlives the command": (lambda _, __, log: log.end("first"), 0),
    "watchdog killed": (lambda holder, *_: signal_watchdog(holder, signal.SIGKILL), 76),
    "watchdog stopped, partition": (lambda it, relay, _: (signal_watchdog(it, signal.SIGSTOP), relay.silence()), 76),
    "SIGTERM to the watchdog, SIGKILL": (lambda it, *_: (signal_watchdog(it, signal.SIGTERM), it.kill()), -9),
}
"""The faults of the holder, each with its exit code."""
ONLY_NIGHTLY = ("SIGHUP", "SIGKILL", "SIGTERM to the watchdog, SIGKILL")


def check_handover(wrappers, port, log, event):
    disturb, expected_code = EVENTS[event]
    with SilenceableRelay(port) as relay:
        holder = wrappers.start(*SESSION_TIMEOUT, "--", *log.command("first"), hosts=relay.hosts)
        wait_until("the first command runs", log.holders)
        wrappers.start("--", *log.command("second"))
        wrappers.wait_for_contenders(2)
        disturb(holder, relay, log)
        wait_until("the second command runs", lambda: "second" in log.holders())
        holder.send_signal(signal.SIGCONT)
        code, _, errors = finish(holder)
    assert (log.holders(), log.violations()) == (["first", "second"], [])
    assert code == expected_code
    if code == 76:
        assert [line.partition(",")[0] for line in errors.splitlines()] == [f"trioquorum: {PATH} was lost"]
    else:
        assert errors == ("" if code == -signal.SIGKILL else LEFTOVERS)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("event", sample(EVENTS, long=[it for it in EVENTS if it not in ONLY_NIGHTLY]))
def test_commands_do_not_overlap(wrappers, zookeeper, log, event):
    check_handover(wrappers, zookeeper.port, log, event)


@pytest.mark.daily
@pytest.mark.interop
@pytest.mark.skipif(java_missing() is not None, reason=str(java_missing()))
@pytest.mark.parametrize("event", sample(EVENTS, long=["partition"]))
def test_commands_do_not_overlap_with_apache_zookeeper(tmp_path, log, event):
    server = Zookeeper("java", tmp_path / "server", *free_ports(1), ["tickTime=500"])
    server.start()
    try:
        server.wait_serving()
        with Client(hosts := f"127.0.0.1:{server.port}") as client, Wrappers(hosts, client) as wrappers:
            check_handover(wrappers, server.port, log, event)
            once = [wrappers.run("--once-per", 600, "--", "echo", "ran", path="/once") for _ in range(2)]
            assert once == [(0, "ran\n", ""), (0, "", "")]
    finally:
        server.kill()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("cause", ["deleted", "expired"])
def test_command_is_killed_without_sigterm_when_the_znode_is_gone(wrappers, zookeeper, cause):
    holder = wrappers.start("--", "sh", "-c", "trap 'echo terminated' TERM; echo $$; while :; do sleep 0.1; done")
    pid, znode = holder.stdout.readline().strip(), f"{PATH}/{wrappers.contenders()[0]}"
    if cause == "deleted":
        wrappers.client.delete(znode)
    else:
        zookeeper.expire(wrappers.client.exists(znode).ephemeral_owner)
    code, output, errors = finish(holder)
    assert (code, output, errors.count("\n"), is_running(pid)) == (76, "", 1, False)


@pytest.mark.daily
def test_command_outlives_its_first_lease_and_cleans_up_when_the_wrapper_dies(wrappers):
    script = "trap 'sleep 0.2; echo clean; exit' TERM; sleep 6; echo renewed; sleep 100 & wait"
    holder = wrappers.start(*SESSION_TIMEOUT, "--", "sh", "-c", script)
    assert holder.stdout.readline() == "renewed\n"
    holder.kill()
    assert finish(holder)[1] == "clean\n"


def test_command_is_killed_together_with_both_processes(wrappers):
    holder = wrappers.start("--", "sh", "-c", "echo $$; exec sleep 1000")
    pid = holder.stdout.readline().strip()
    pause(holder)
    signal_watchdog(holder, signal.SIGKILL)
    holder.kill()
    wait_until("the command ends", lambda: not is_running(pid))


@pytest.mark.daily
def test_exit_code_is_kept_if_the_command_ended_before_a_stopped_wrapper_lost_the_lock(wrappers):
    holder = wrappers.start(*SESSION_TIMEOUT, "--", "sh", "-c", "echo; read line; exit 3")
    holder.stdout.readline()
    watchdog = find_watchdog(holder.pid)
    pause(holder)
    print(file=holder.stdin, flush=True)
    wait_until("the watchdog ends", lambda: not is_running(watchdog))
    wrappers.wait_for_contenders(0)
    holder.send_signal(signal.SIGCONT)
    assert finish(holder) == (3, "", "")


@pytest.mark.daily
def test_cron_job_waits_through_an_election_with_the_default_timeouts(tmp_path):
    with Ensemble(tmp_path, tick_time_ms=2000).start() as ensemble:
        ensemble.wait_serving()
        ensemble.pause(ensemble.leader())
        command = [*PROGRAM, PATH, "-E", ensemble.hosts, "--once-per", "3600", "--", "echo", "ran"]
        assert subprocess.check_output(command, text=True) == "ran\n"


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_failure_of_the_leader_does_not_disturb_commands_with_the_default_timeouts(tmp_path, fault):
    """The wrappers start a second apart, so the fault hits them at all points between two renewals."""
    with Ensemble(tmp_path, tick_time_ms=2000).start() as ensemble, Wrappers(ensemble.hosts) as wrappers:
        ensemble.wait_serving()
        script = "sleep 0.5; echo; read line; sleep 30"
        holders = []
        for number in range(8):
            holders.append(wrappers.start("--", "sh", "-c", script, path=f"/lock-{number}"))
            holders[-1].stdout.readline()
        getattr(ensemble, fault)(ensemble.leader())
        for holder in holders:
            print(file=holder.stdin, flush=True)
        assert [finish(holder) for holder in holders] == [(0, "", "")] * len(holders)
