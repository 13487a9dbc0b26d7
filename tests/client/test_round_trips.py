"""The pipelined steps of locks and queues: their round trips, and their outcome if a fault hits any of them."""

import anyio
import pytest
import trio

from tests.client.kit import BACKENDS
from tests.client.pipelined_steps import SCENARIOS, use_once
from tests.client.request_counts import ONE_WAY_S, play
from trioquorum.client import Acl, NoAuthError, Perm, blocking, connect_tcp
from trioquorum.client.lifecycle import Lifecycle
from trioquorum.client.recipes import Lock, Queue, delivery_count
from trioquorum.client.recovery import Recovery
from trioquorum.client.session import DEFERRAL_S
from trioquorum.system.trio_thread import TrioThread
from trioquorum.wire.records import Op

ROUND_TRIP_S = 2 * ONE_WAY_S


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_step(scenario):
    play(SCENARIOS[scenario])


@pytest.mark.parametrize(("hold_s", "watch"), [(0, []), (2 * DEFERRAL_S, [Op.EXISTS])])
def test_uncontended_lock_takes_two_round_trips(hold_s, watch):
    async def scenario(scene):
        async with scene.client() as client:
            await use_once(client)
            async with scene.counting() as requests:
                began = trio.current_time()
                async with Lock(client, "/lock") as handle:
                    await trio.sleep(hold_s)
                assert trio.current_time() - began - hold_s < 2.5 * ROUND_TRIP_S  # virtual time
            assert [each.op for each in requests] == [Op.CREATE2, Op.GET_CHILDREN, *watch, Op.DELETE]
            assert handle.fencing_token == requests[0].result.stat.czxid

    play(scenario)


def test_take_without_rivals_needs_three_round_trips():
    async def scenario(scene):
        async with scene.client() as client:
            await (queue := Queue(client, "/q")).put_all([b"first", b"second"])
            async with queue.taken():
                await queue.put(b"urgent", priority=0)
            async with scene.counting() as requests:
                began = trio.current_time()
                async with queue.taken() as data:
                    assert data == b"urgent"
                assert trio.current_time() - began < 3.5 * ROUND_TRIP_S  # virtual time
            assert [each.op for each in requests] == [Op.GET_CHILDREN, Op.MULTI, Op.GET_DATA, Op.MULTI]

    play(scenario)


def test_no_create2_is_sent_before_a_new_connection_has_confirmed_a_renewal():
    """The session may have moved to ZooKeeper 3.4, which closes the connection on a create2."""

    async def scenario(scene):
        async with scene.client() as client:
            await use_once(client)
            scene.disconnect("client")
            async with scene.counting() as requests:
                for _ in range(2):
                    await use_once(client)
            assert [each.op for each in requests if each.op in (Op.CREATE, Op.CREATE2)] == [Op.CREATE, Op.CREATE2]

    play(scenario)


def test_lock_whose_znode_is_unreadable_is_refused_every_time():
    async def scenario(scene):
        async with scene.client() as client:
            await client.create("/lock")
            client.shared_session.default_acl = [Acl(Perm.ALL & ~Perm.READ, "world", "anyone")]
            for _ in range(2):
                with pytest.raises(NoAuthError):
                    await Lock(client, "/lock").acquire()

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["lost reply", "lost reply without recovery", "cancellation"])
@pytest.mark.parametrize("recipe", ["lock", "queue"])
def test_fault_at_any_request_leaves_nothing_behind(recipe, fault, monkeypatch):
    if fault.endswith("without recovery"):  # as with ZooKeeper's servers
        monkeypatch.setattr(Recovery, "hold", lambda *_: False)

    async def scenario(scene):
        async def use():
            async with Lock(client, "/lock") if recipe == "lock" else queue.taken() as value:
                await client.retry(client.exists, "/")
                done.append(value if recipe == "lock" else (value, delivery_count()))

        async with scene.client() as client:
            queue = Queue(client, "/q")
            for number in range(1, 7):
                done = []
                await queue.put_all([b"warm-up", b"job"])
                await use()
                await trio.sleep(1)
                with trio.CancelScope() as scope:
                    if fault == "cancellation":
                        last = len(scene.requests) + number
                        scene.on_sent = lambda _, last=last: len(scene.requests) == last and scope.cancel()
                    else:
                        scene.lose_reply("client", number)
                    await use()
                scene.on_sent = lambda _: None
                await trio.sleep(2)
                if len(done) == 1 and scope.cancel_called:
                    await use()
                if recipe == "lock":
                    assert done[0].fencing_token < done[1].fencing_token
                    assert await client.get_children("/lock") == []
                else:
                    assert done == [(b"warm-up", 1), (b"job", 1)]
                    assert (await queue.size(), await client.get_children("/q/taken")) == (0, [])

    play(scenario)


@pytest.mark.realtime
@pytest.mark.parametrize("kind", ["blocking", *BACKENDS])
def test_release_starts_no_task_and_a_new_lock_no_hand_off(kind, server, path, monkeypatch):
    def forbid():
        for owner, name in ((Lifecycle, "_start_release"), (TrioThread, "call")):
            patch.setattr(owner, name, None)

    async def main():
        async with connect_tcp(server.hosts) as client:
            forbid()
            async with Lock(client, path):
                pass

    with monkeypatch.context() as patch:
        if kind == "blocking":
            with blocking.Client(server.hosts) as client:
                forbid()
                with blocking.Lock(client, path):
                    pass
        else:
            anyio.run(main, backend=kind)
