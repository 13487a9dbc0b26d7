"""Errors in an embedded peer: most restart it, a fatal one reaches the program, and sessions do not depend on it."""

import errno
import sys
import threading  # a timer beside a blocking call
from contextlib import ExitStack
from functools import partial

import anyio
import pytest
import trio

import trioquorum
from tests.embedding.deployment import deploy
from tests.kit.launcher import free_ports, wait_until
from trioquorum.client import RequestFailed, State, blocking, recipes
from trioquorum.embedding.instance import Instance
from trioquorum.embedding.supervisor import explain_failure
from trioquorum.errors import ConfigError, DiskFailed
from trioquorum.invariants import InvariantViolation
from trioquorum.server.storage.async_log_file import failure

pytestmark = pytest.mark.long

SMALL = {"log_preallocate_bytes": 1 << 20}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("error", [DiskFailed("flush failed"), RuntimeError("can't start new thread")], ids=repr)
@pytest.mark.parametrize("members", ["a", "abc"])
async def test_a_restart_after_a_failed_flush_loses_no_write(members, error, autojump_clock):
    async def flush(name, size):
        raise error

    async with deploy(members) as service:
        service.expects_failures = True
        host = service.status("a").leader[0]
        service.disks[host].flush = flush
        await trio.sleep(4)
        assert str(error) in service.running[host].failures[-1]
        del service.disks[host].flush
        assert await service.wait_converged(members, 10)
        await service.assert_no_write_lost()


@pytest.fixture
def fail(monkeypatch):
    """A function that makes the next round of an instance raise an error."""
    errors, run_round = {}, Instance._run_round

    async def run_or_fail(self, nursery):
        if error := errors.get(self._config.me):
            raise error
        await run_round(self, nursery)

    def fail(cluster, error):
        errors[cluster.status().me] = error
        if error:
            cluster._host._thread.call_soon(cluster._host._source.wake)

    monkeypatch.setattr(Instance, "_run_round", run_or_fail)
    monkeypatch.setattr("trioquorum.embedding.instance.TIME_UNIT_S_MAX", 0.3)
    return fail


@pytest.mark.sampled(2)
@pytest.mark.realtime
@pytest.mark.parametrize("leads", [True, False])
@pytest.mark.parametrize(
    ("api", "kind"), [("blocking", ConfigError), ("trio", InvariantViolation), ("asyncio", ConfigError)]
)
def test_a_fatal_error_reaches_the_program(api, kind, leads, fail, tmp_path):
    members = [f"127.0.0.1:{port}" for port in free_ports(1 if leads else 2)]
    instance = trioquorum.cluster(members[0], members, tmp_path, settings=SMALL)

    def lead_blocking(term):
        fail(instance, kind("planted"))
        term.sleep(60)

    async def lead(term):
        fail(instance, kind("planted"))
        await anyio.sleep_forever()

    def run_blocking():
        with instance as client:
            threading.Timer(0.2, lambda: leads or fail(instance, kind("planted"))).start()
            with pytest.raises(RequestFailed):
                blocking.Election(client, "/leader").run(lead_blocking)

    async def run():
        async with instance as client:
            threading.Timer(0.2, lambda: leads or fail(instance, kind("planted"))).start()
            with pytest.raises(RequestFailed):
                await recipes.Election(client, "/leader").run(lead)

    with pytest.raises(kind, match="planted"):
        run_blocking() if api == "blocking" else anyio.run(run, backend=api)
    assert instance.status().waiting_for == "this instance has stopped: planted"


@pytest.mark.daily
@pytest.mark.realtime
@pytest.mark.parametrize("fault", ["restarting", "paused"])
def test_a_session_continues_through_another_member(fault, fail, tmp_path):
    members, states = [f"127.0.0.1:{port}" for port in free_ports(3)], []
    options = {"secret": "example", "settings": SMALL, "session_timeout_ms": 4000, "on_state": states.append}
    instances = [trioquorum.cluster(me, members, tmp_path / str(n), **options) for n, me in enumerate(members)]
    with ExitStack() as stack:
        clients = {each: stack.enter_context(each) for each in instances}

        def roles(instance):
            return {each.address: each.role for each in instance.status().members}

        wait_until("all serve", lambda: all(set(roles(it).values()) == {"leader", "follower"} for it in instances))
        victim = next(each for each in instances if each.status().leader != each.status().me)
        hosts = victim.hosts
        with blocking.Lock(clients[victim], "/lock") as handle:
            if fault == "paused":
                victim._host._thread.hold()
            else:
                fail(victim, OSError("planted"))
                wait_until("the error is reported", lambda: "planted" in (victim.status().waiting_for or ""))
            handle.sleep(4.5)
            assert clients[victim].exists("/lock")
        assert State.EXPIRED not in states
        victim._host._thread.resume()
        fail(victim, None)
        wait_until("the peer serves again", lambda: victim.status().quorum)
        assert victim.hosts == hosts


@pytest.mark.sampled(1)
@pytest.mark.realtime
@pytest.mark.parametrize(("before", "after"), [(0.005, 0.0005), (0.02, 0.02)])
def test_only_the_default_switch_interval_is_lowered(before, after, tmp_path, request):
    request.addfinalizer(partial(sys.setswitchinterval, sys.getswitchinterval()))
    sys.setswitchinterval(before)
    (me,) = [f"127.0.0.1:{port}" for port in free_ports(1)]
    with trioquorum.cluster(me, [me], tmp_path, settings=SMALL):
        assert sys.getswitchinterval() == pytest.approx(after, rel=0.01)


def test_a_lack_of_descriptors_is_not_blamed_on_the_disk(tmp_path):
    error = failure(tmp_path / "origin", OSError(errno.EMFILE, "Too many open files"), out_of_space=False)
    assert explain_failure(error, tmp_path).endswith("raise the limit on open files")
