"""Applies the faults of a case to an in-memory ensemble, and measures the time until a write succeeds.

The write is a new session, which a client opens directly at the leader, or at the observer if there is one. So no
timeout of a client is measured. A run ends with its first successful write, and the safety checker watches all of it.
"""

import math
import random
from collections import defaultdict
from contextlib import suppress
from itertools import combinations
from typing import NamedTuple

import trio

from tests.protocol.liveness.cases import Case, parse_ids, settings_of
from tests.protocol.liveness.firewall import LATENCY_S, Firewall
from tests.protocol.liveness.promise import promised_s
from trioquorum.errors import TrioquorumError
from trioquorum.events import Elected, Established
from trioquorum.testing import open_ensemble, seeded
from trioquorum.testing.network import ELECTION_PORT, QUORUM_PORT, node_name

PORT_NUMBERS = {"e": ELECTION_PORT, "q": QUORUM_PORT}
WRITE_TIMEOUT_S = 2.0
FLUSH_S = 0.001


class Outage(NamedTuple):
    """The result of a case. ``seconds`` is infinite if no write succeeded within twice the promised time."""

    case: Case
    seconds: float

    def __str__(self):
        return f"{self.case}: writes resume after {self.seconds:.1f} s, and {promised_s(self.case):g} s are promised"

    @property
    def is_late(self):
        return self.seconds > promised_s(self.case)


def measure_outages(cases, seed=0, *, traces=False):
    """Yield the ``Outage`` of each case. With ``traces``, print the events of each run.

    A run is deterministic. So a case is not run if it differs from an earlier one only in the rules for connections
    that no server tried to open.
    """
    earlier_runs = defaultdict(list)
    for case in cases:
        rules = _firewall_rules(case)
        similar = earlier_runs[case._replace(faults=case.cuts), case.links(), promised_s(case)]
        if case.event.startswith("restart"):
            similar.clear()  # The start of the clock depends on all rules.
        same = (seconds for used, seconds in similar if all(rules.get(key) == rule for key, rule in used.items()))
        if (seconds := next(same, None)) is None:
            network, rng = Firewall(), random.Random(f"{seed}/{case._replace(faults=())}")
            seconds = seeded.run(rng.getrandbits(32), _run, case, network, rng, traces)
            similar.append(({key: rules.get(key) for key in network.dialled}, seconds))
        yield Outage(case, seconds)


def _firewall_rules(case):
    return {
        (node_name(fault.source), node_name(fault.target), PORT_NUMBERS[port]): fault.kind
        for fault in case.faults
        if fault.kind != "cut"
        for port in fault.ports
    }


async def _run(case, network, rng, traces):
    layout = case.layout
    members = {
        "peers": layout.voters,
        "observers": layout.observers,
        "groups": layout.groups,
        "weights": layout.weights,
    }
    options = {"settings": settings_of(layout), "flush_latency_s": FLUSH_S, "seed": rng.getrandbits(32)}
    async with open_ensemble(network, **members, **options) as ensemble, trio.open_nursery() as nursery:
        await _prepare(case, ensemble, rng)
        if traces:
            began = trio.current_time()
            ensemble.subscribe(lambda sid, event: print(f"{trio.current_time() - began:8.3f} {sid} {event}"))
        network.dialled.clear()
        await _inject(case, ensemble, nursery)
        seconds = await _time_next_write(case, ensemble, nursery)
        nursery.cancel_scope.cancel()
    return seconds


async def _prepare(case, ensemble, rng):
    """Let the case's leader lead, and write while the lagging voters receive nothing from it."""
    if (leader := await ensemble.wait_serving()) != case.leader:
        await ensemble.peers[leader].leadership.hand_over(case.leader)
        await ensemble.wait_until(lambda: ensemble.leader() == case.leader)
        await ensemble.wait_serving()
    await trio.sleep(rng.uniform(1.1, 3.1))  # The links are no longer young, and the heartbeat has a random phase.
    for sid in case.behind:
        ensemble.network.cut_one_way(node_name(case.leader), node_name(sid))
    with trio.move_on_after(0.05):
        async with ensemble.client(case.leader):
            pass
    for a, b in combinations(ensemble.peers.values(), 2):
        ensemble.network.delay(a.node, b.node, LATENCY_S, jitter_s=LATENCY_S / 2, random=rng)


async def _inject(case, ensemble, nursery):
    """Apply the event and the faults, and return when progress has become possible."""
    network = ensemble.network
    match case.event.split(":"):
        case ["keep"]:
            _apply_faults(case, ensemble)
        case ["break"]:
            _apply_faults(case, ensemble, network.break_links)
        case ["crash" | "crash-break" as event]:
            ensemble.power_off(case.leader)
            _apply_faults(case, ensemble, network.break_links if event == "crash-break" else None)
        case ["heal" | "stall" as event, seconds]:
            ensemble.partition(*([sid] for sid in ensemble.peers))
            await trio.sleep(float(seconds))
            _apply_faults(case, ensemble, network.stall_links if event == "stall" else None)
        case ["return", seconds]:
            await ensemble.crash(*case.layout.ids)
            await ensemble.start(*case.survivors - {1})
            await trio.sleep(float(seconds))
            await ensemble.start(1)
        case ["restart", order, gap_s]:
            await _restart_in_order(case, ensemble, nursery, parse_ids(order), float(gap_s))
        case ["hit", ms, action, hit, down]:
            await _hit_new_term(ensemble, int(ms) / 1000, action, parse_ids(hit), parse_ids(down))
        case _:
            raise ValueError(f"unknown event {case.event}")


def _apply_faults(case, ensemble, end_links=None):
    """Replace all earlier faults with those of the case. ``end_links`` is first applied to each pair of servers."""
    network = ensemble.network
    for a, b in combinations(ensemble.peers, 2) if end_links else ():
        end_links(node_name(a), node_name(b))
    # ``heal`` followed by a cut would deliver the write that the lagging voters are to miss.
    cut = {(node_name(it.source), node_name(it.target)) for it in case.cuts}
    for source, target in cut:
        network.cut_one_way(source, target)
    for pair, path in network._paths.items():
        path.cut = pair in cut
    network.rules = _firewall_rules(case)
    for wire in list(network._wires):
        wire.wake()
    network.dial_again()


async def _restart_in_order(case, ensemble, nursery, order, gap_s):
    async def start_after(delay_s, sid):
        await trio.sleep(delay_s)
        await ensemble.start(sid)

    await ensemble.crash()
    _apply_faults(case, ensemble)
    for sid in ensemble.peers:
        nursery.start_soon(start_after, gap_s * order.index(sid) if sid in order else 0, sid)
    await trio.sleep(gap_s * next(at for at in range(len(order)) if case.links(order[: at + 1]) is case.links()))


async def _hit_new_term(ensemble, after_s, action, hit, down):
    elected = trio.Event()
    await ensemble.crash()
    ensemble.subscribe(lambda sid, event: isinstance(event, Elected) and event.leader == sid and elected.set())
    await ensemble.start(*ensemble.peers.keys() - down)
    await elected.wait()
    await trio.sleep(after_s)
    if action == "cut":
        for sid in hit:
            ensemble.partition([sid])
        return
    await ensemble.crash(*hit)
    if action == "restart":
        await trio.sleep(0.1)
        await ensemble.start(*hit)


async def _time_next_write(case, ensemble, nursery):
    """Write whenever a learner begins to serve. Constant writes would put the old leader ahead in every case."""
    began, seconds = trio.current_time(), math.inf
    observer = case.layout.voters + 1 if case.layout.observers else None

    async def write(sid):
        nonlocal seconds
        with trio.move_on_after(WRITE_TIMEOUT_S), suppress(TrioquorumError):
            async with ensemble.client(sid):
                seconds = min(seconds, trio.current_time() - began)
                waiting.cancel()

    def on_event(sid, event):
        if isinstance(event, Established) and event.role == ("observer" if observer else "follower"):
            nursery.start_soon(write, observer or event.leader)

    unsubscribe = ensemble.subscribe(on_event)
    with trio.move_on_after(2 * promised_s(case)) as waiting:
        if ensemble.leader() and (case.keeps_leader or case.event.startswith(("hit", "heal", "restart"))):
            nursery.start_soon(write, observer or ensemble.leader())
        await trio.sleep_forever()
    unsubscribe()
    return seconds
