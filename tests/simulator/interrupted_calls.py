"""Scripted interruptions of calls, for the situations that few seeds reach. The simulator's checkers judge each one.

A script asserts nothing about results. It returns how its interrupted writes ended, which shows that it has reached its
situation.
"""

from collections import Counter
from contextlib import asynccontextmanager, suppress
from random import Random

import pytest
import trio

from tests.simulator.kit import events_of
from trioquorum.client import OPEN_ACL, Acl, RequestFailed
from trioquorum.client.recipes import Lock
from trioquorum.config import Settings
from trioquorum.events import LearnerSyncing
from trioquorum.limits import Limits
from trioquorum.server.pipeline.learner import LearnerService
from trioquorum.simulator.checkers import check_history
from trioquorum.simulator.checkers.requests import count_interrupted_writes
from trioquorum.simulator.committed_history import CommittedHistory, committed
from trioquorum.simulator.convergence import converged_tree
from trioquorum.simulator.history import ClientHistory, StateChange
from trioquorum.testing import open_ensemble, seeded
from trioquorum.testing.network import new_network
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum.wire.records import Op, Perm
from trioquorum.wire.txn import decode_txn

SETTLE_S = 5.0
SMALL_LOGS = Limits(snap_count=5, committed_log_txns_max=2)
"""With these limits, a server that has missed a few dozen writes gets a snapshot."""


class Scene:
    """Three voters and the client ``user``, which starts at the follower ``first``, and then tries ``second``."""

    def __init__(self, ensemble, history, nursery):
        self.ensemble, self.network = ensemble, ensemble.network
        self.leader = ensemble.leader()
        self.first, self.second = (peer for peer in ensemble.peers if peer != self.leader)
        self._history, self._nursery = history, nursery

    def connect(self, name, *peers):
        return self.ensemble.client(*peers, node=name, observer=self._history.session(name))

    async def start(self, call, scope=None):
        """Make a call without waiting for its outcome, which the history records."""

        async def run():
            with scope or trio.CancelScope(), suppress(RequestFailed):
                await call

        self._nursery.start_soon(run)
        await trio.sleep(0.05)

    def lose_requests(self):
        self.network.cut_one_way("user", f"peer{self.first}")

    def lose_replies(self):
        self.network.cut_one_way(f"peer{self.first}", "user")

    async def reconnect(self, wait_s=SETTLE_S):
        """Break the connection of ``user``, and by default wait until its calls have ended."""
        self.network.break_links("user", f"peer{self.first}")
        self.network.heal_all()
        await trio.sleep(wait_s)


def play(script):
    """Run a script and check its history. Count how the interrupted writes ended, and the servers left for a result."""
    return seeded.run(0, _play, script)


async def _play(script):
    history, archive = ClientHistory(), {}
    options = getattr(script, "options", {})

    def new_disk(peer):
        return SimDisk(Random(peer), DiskFaults(), Counter(), archive=archive)

    async with open_ensemble(new_network(), disk=new_disk, **options) as ensemble:
        await ensemble.wait_serving()
        async with trio.open_nursery() as nursery:
            scene = Scene(ensemble, history, nursery)
            async with scene.connect("other", scene.leader) as other:
                await other.create("/a")
                await other.create("/z")
                async with scene.connect("user", scene.first, scene.second) as user:
                    await user.sync()
                    await script(scene, user, other)
        tree = await converged_tree(ensemble)
        zxids = committed([*ensemble.safety.history, *ensemble.safety.committed_ends])
        is_local = options.get("settings", Settings()).local_sessions
    check_history(history, CommittedHistory(((it, decode_txn(archive[it])) for it in zxids), tree, local=is_local))
    changes = [it for record in history.sessions for it in record.seen if isinstance(it, StateChange)]
    return count_interrupted_writes(history) + Counter("left a server" for it in changes if it.seeks_result)


def with_options(**options):
    """Give a script these arguments of ``open_ensemble``."""

    def decorate(script):
        script.options = options
        return script

    return decorate


async def half_executed_pipeline(scene, user, other):
    """The first calls lose their replies, and the others their requests. The last one is made without a connection."""
    scene.lose_replies()
    await scene.start(user.get("/z"))
    await scene.start(user.get("/a"))
    await scene.start(user.set("/a", b"1"))
    await scene.start(user.transaction().create("/a/job-", sequence=True).set("/a", b"2").commit())
    await scene.start(user.transaction().set("/a", b"never").delete("/missing").commit())
    scene.lose_requests()
    await scene.start(user.set("/a", b"3"))
    await scene.start(user.set("/a", b"4"))
    await other.set("/a", b"other")
    scene.network.delay("user", f"peer{scene.second}", 0.1)
    await scene.reconnect(wait_s=0.05)
    await scene.start(user.set("/a", b"5"))
    await trio.sleep(SETTLE_S)


@with_options(settings=Settings(acls_checked_early=True))
async def write_refused_before_an_executed_one(scene, user, other):
    """The first write is refused by its follower, and so has no transaction. A later write has overtaken it."""
    await other.create("/closed", acl=[Acl(Perm.READ | Perm.ADMIN, "world", "anyone")])
    await user.sync()
    scene.lose_replies()
    await scene.start(user.set("/closed", b"1"))
    await scene.start(user.set("/a", b"2"))
    await other.set_acl("/closed", OPEN_ACL)
    await scene.reconnect()


async def cancelled_write(scene, user, _):
    scene.lose_requests()
    await scene.start(user.set("/a", b"1"), scope := trio.CancelScope())
    scope.cancel()
    await trio.sleep(0.05)
    await scene.reconnect()


async def write_under_a_lost_lock(scene, user, other):
    """The lock belongs to another session, so the servers cannot refuse the write."""
    async with scene.connect("holder", scene.leader) as holder:
        handle = await Lock(holder, "/z").acquire()
        scene.lose_requests()
        await scene.start(user.set("/a", b"1"))
        [name] = await other.get_children("/z")
        await other.delete(f"/z/{name}")
        await trio.sleep(1)
        assert handle.lost
        await scene.reconnect()


@with_options(limits=Limits(committed_log_bytes_max=8_000))
async def evicted_results(scene, user, _):
    scene.lose_replies()
    for number in range(8):
        await scene.start(user.set("/a", b"%d" % number))
    await scene.reconnect()


@with_options(limits=SMALL_LOGS)
async def write_inside_a_snapshot(scene, user, other):
    """The second server has received the write only in a snapshot, and the first one is down."""
    await scene.ensemble.stop(scene.second)
    scene.lose_replies()
    await scene.start(user.set("/a", b"1"))
    for _ in range(50):
        await other.set("/z", bytes(1000))
    await scene.ensemble.start(scene.second)
    await scene.ensemble.wait_serving()
    await scene.ensemble.crash(scene.first)
    await scene.reconnect()


@with_options(limits=SMALL_LOGS)
async def write_during_a_snapshot(scene, user, other):
    """The second server applies the write to a fuzzy tree, from which a later delete has already removed the znode."""
    await scene.ensemble.stop(scene.second)
    for number in range(40):
        await other.create(f"/a/{number}", bytes(100_000))
    await other.create("/z/item")
    await user.sync()
    scene.network.bandwidth(f"peer{scene.leader}", f"peer{scene.second}", 2e6)
    earlier_syncs = len(events_of(scene.ensemble, LearnerSyncing))
    await scene.ensemble.start(scene.second)
    await scene.ensemble.wait_until(lambda: len(events_of(scene.ensemble, LearnerSyncing)) > earlier_syncs)
    await trio.sleep(0.05)
    scene.lose_replies()
    await scene.start(user.set("/z/item", b"1"))
    await other.delete("/z/item")
    await scene.ensemble.wait_serving()
    await scene.reconnect()


@with_options(settings=Settings(local_sessions=True, local_sessions_upgrading=True))
async def write_before_a_session_becomes_global(scene, user, _):
    """Servers keep no result for the first write. The second makes the session global, but is lost itself."""
    scene.lose_replies()
    await scene.start(user.set("/a", b"1"))
    async with _delaying_one_write():
        await scene.start(user.create("/mine", ephemeral=True))
        await scene.reconnect()


@with_options(settings=Settings(local_sessions=True))
async def uncommitted_write_of_a_local_session(scene, user, _):
    """The leader confirms no retraction for a local session, whose write is still on the way when it reconnects."""
    await scene.ensemble.stop(scene.second)
    async with _delaying_one_write() as deliver:
        await scene.start(user.set("/a", b"1"))
        await scene.reconnect()
        deliver()


async def copy_that_arrives_after_the_retraction(scene, user, _):
    """The session returns to its server, whose handshake overtakes the write, as a ZooKeeper server's can."""
    async with _delaying_one_write() as deliver:
        await scene.start(user.set("/a", b"1"))
        await scene.ensemble.stop(scene.second)
        await scene.reconnect()
        deliver()


@asynccontextmanager
async def _delaying_one_write():
    """Make a follower hold back the next write, and yield a function that forwards it to the leader."""
    submit, delayed = LearnerService.submit, []

    def delay_first(service, request):
        if delayed or request.op == Op.CREATE_SESSION:
            submit(service, request)
        else:
            delayed.extend((service, request))

    def deliver():
        submit(*delayed)
        delayed[0].flush()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LearnerService, "submit", delay_first)
        yield deliver
    await trio.sleep(1)
