"""Two instances of an ordinary program run every exclusive recipe at once, and the active one loses them.

A case is a backend, a style of writing the work, and an event. Each call of the work is a *term*, and writes to its
recipe's znode. The zxids of those writes, and not a clock, show whether a former holder wrote after its successor.
"""

import importlib.util
import math
import signal
from functools import partial
from itertools import product

import pytest

from tests.client.cells import EXCLUSIVE, QUEUES
from tests.client.idioms import ASYNC_STYLES, ASYNCIO_STYLES, COMPUTING_STYLES, STYLES, Instance, InstanceProcess
from tests.kit.launcher import wait_until
from tests.kit.samples import sample
from trioquorum.client import blocking
from trioquorum.client.recipes.handles import get_hold
from trioquorum.testing import ZooKeeper

pytestmark = pytest.mark.realtime

ASYNCIO_LOOPS = ("asyncio", *(["uvloop"] if importlib.util.find_spec("uvloop") else []))
STALLS = ("blocked loop", *(["pause"] if hasattr(signal, "SIGSTOP") else []))
EVENTS = ("expiry", "outage", "handover", "close", *STALLS)


def wait_for_all(what, condition):
    try:
        wait_until(what, lambda: all(map(condition, EXCLUSIVE)))
    except BaseException as error:
        error.add_note(f"not so for {[each for each in EXCLUSIVE if not condition(each)]}")
        raise


def end_in_order(event, holder, first):
    """Hand over or close. A thread that does not react keeps working for a while, until the program stops it."""
    if event == "close":
        holder.call(holder.api.client.close)
    else:
        holder.call(holder.elections["election_run"].close)
    notified = list(EXCLUSIVE) if event == "close" else ["election_run", "partition"]
    is_job = holder.api.backend == "threads"  # The blocking client lets a queue job finish.
    for term in (first[each] for each in notified if not (is_job and each in QUEUES)):
        wait_until(f"{term.recipe} is notified", lambda term=term: term.has_ended or term.handle.lost)
        steps = term.steps + 3
        wait_until(
            f"{term.recipe} continues or ends", lambda term=term, steps=steps: term.has_ended or term.steps > steps
        )
    for recipe in EXCLUSIVE:
        if is_job or first[recipe].has_ended or recipe not in notified:
            holder.call(partial(holder.stop, recipe))


def stall(event, holder, terms):
    """Pause the holder's process, or block its event loop, until the standby has taken over."""
    holder.process.send_signal(signal.SIGSTOP) if event == "pause" else holder.block_loop()
    try:
        wait_for_all("the standby works", lambda recipe: any(each.instance is not holder for each in terms[recipe]))
    finally:
        holder.process.send_signal(signal.SIGCONT) if event == "pause" else holder.unblocked.set()


CASES = [
    *product(("threads", "trio", *ASYNCIO_LOOPS), STYLES, EVENTS),
    *product(("trio", *ASYNCIO_LOOPS), ASYNC_STYLES, EVENTS),
    *product(ASYNCIO_LOOPS, ASYNCIO_STYLES, EVENTS),
    *product(ASYNCIO_LOOPS, COMPUTING_STYLES, ("outage", "blocked loop")),
]
IN_CI = [
    ("asyncio", "finally", "handover"),
    ("asyncio", "task group", "expiry"),
    ("asyncio", "failing child", "outage"),
    ("asyncio", "checks its handle", "blocked loop"),
    ("asyncio", "computing child in gather", "outage"),
    ("asyncio", "wait_for", STALLS[-1]),
    ("threads", "logging loop", "outage"),
    ("threads", "ignores its handle", "handover"),
    ("trio", "context manager", "close"),
]


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("backend", "style", "event"), sample(CASES, long=IN_CI))
def test_work_stops_cleanly_and_one_instance_continues(backend, style, event):
    terms = {recipe: [] for recipe in EXCLUSIVE}
    holder = InstanceProcess(style, terms) if event == "pause" else Instance("holder", style, terms)
    standby = Instance("first" if event == "handover" else "standby", style, terms)
    is_swallowed = style in ("wait_for", "cancelled helper", "failing finally", "failing child")
    waits_for_timeout = event in ("outage", *STALLS) or is_swallowed or (style, event) == ("logging loop", "expiry")
    options = {"session_timeout_ms": 3_000 if waits_for_timeout else 10_000}
    with ZooKeeper(1, {"tick_time_ms": 500}) as zookeeper:
        zookeeper.load({f"/data/{recipe}": b"" for recipe in EXCLUSIVE})
        zookeeper.load({f"/{recipe}/entries/entry-100-0000000000": b"" for recipe in QUEUES})
        if event == "handover":  # Beside a member of kazoo, the names decide, so the only item moves to the standby.
            zookeeper.load({"/partition/party/kazoo-last": b""})
        with holder.running(backend, zookeeper.hosts, **options):
            wait_for_all("the holder works", lambda recipe: terms[recipe] and terms[recipe][0].zxids)
            first = {recipe: terms[recipe][0] for recipe in EXCLUSIVE}
            session = None if event == "pause" else holder.api.client.session
            with standby.running(backend, zookeeper.hosts, **options):
                # A candidacy rejoins while its lost call still runs, and wins again unless the standby is ahead of it.
                for queued in ("/lock/", "/leader_only/"):
                    wait_until("the standby waits", lambda at=queued: sum(at in each for each in zookeeper.tree()) == 2)
                if event == "expiry":
                    zookeeper.expire(session)
                elif event == "outage":
                    zookeeper.stop()
                    wait_for_all("the lease lapses", lambda recipe: get_hold(first[recipe].handle).reason)
                    zookeeper.start()
                elif event in STALLS:
                    stall(event, holder, terms)
                else:
                    end_in_order(event, holder, first)
                if backend != "threads":
                    wait_for_all("the former holder stops", lambda recipe: first[recipe].has_ended)
                with blocking.Client(zookeeper.hosts) as referee:
                    zxid = referee.set("/data", b"").mzxid
                wait_for_all(
                    "some instance works again",
                    lambda recipe: any(sum(each > zxid for each in term.zxids) > 2 for term in terms[recipe]),
                )
                assert event != "outage" or holder.api.client.session == session
                if (backend, style, event) == ("threads", "ignores its handle", "outage"):  # It keeps its znodes.
                    assert {get_hold(term.handle).overdue_in_s for term in first.values()} == {math.inf}
                holder.request_exit()

    for recipe, found in terms.items():
        assert all(term.is_cleaned for term in found), recipe
        assert all(term.late_steps <= 2 for term in found), f"a child task of {recipe} continued after the loss"
        tokens = [token for _, token in sorted((z, term.handle.fencing_token) for term in found for z in term.zxids)]
        assert tokens == sorted(tokens), f"a former holder of {recipe} wrote after its successor"
        # A forced expiry or a stall gives the holder no warning, and code that only logs its loss does not stop.
        may_overlap = event in ("expiry", *STALLS) or (event == "outage" and style == "logging loop")
        for term in found:
            assert not [each for each in term.overlaps if each.instance is term.instance or not may_overlap], recipe
        assert event != "handover" or first[recipe].is_checkpointed, recipe


@pytest.mark.parametrize("checks_handle", [True, False])
def test_a_blocking_queue_job_is_delivered_again_if_it_has_seen_its_loss(checks_handle, server, client, path):
    """A job that has seen the loss may have returned early. One that has not has run to its end."""

    def work(_):
        queue.stop()
        thread = consumer._shared.running()
        thread.call(partial(thread.client.shared_session.lease.lose_holds, "the lease has lapsed"))
        assert not checks_handle or blocking.current_lock().lost

    with blocking.Client(server.hosts) as consumer:
        (queue := blocking.Queue(consumer, path)).put(b"job")
        queue.run(work)
    assert blocking.Queue(client, path).size() == int(checks_handle)
