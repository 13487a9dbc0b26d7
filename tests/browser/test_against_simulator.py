"""At every moment of a recorded simulation, the page's statements about the ensemble equal the simulator's own state.

The simulator's state is read from its peers, its network and its fault injector, not from the recorded events.
"""

import base64
import io
import math
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
import trio

from trioquorum.server.admin.feed import Recorder
from trioquorum.simulator import simulation
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.live import RecordedTrace, initial_members
from trioquorum.simulator.nemesis import FaultInjected
from trioquorum.simulator.plan import Fault

pytestmark = [pytest.mark.realtime, pytest.mark.long]

KINDS = ("partition", "crash", "crash_all", "crash_at", "stop", "pause", "stand_still", "overtaken", "hand_over")
"""The faults that a recording describes. The page cannot know of a single cut link before the peers report it."""

BRIDGED_SIZES = (0.6, 0.8)
"""A partition of a size in this range leaves one peer connected to both sides."""

CI_SEEDS = (0, 1, 2, 3, 27)
SEEDS = [seed if seed in CI_SEEDS else pytest.param(seed, marks=pytest.mark.nightly) for seed in range(100)]

STATEMENTS = """async ([recording, times]) => {
    const { Model } = await import("/model/model.js");
    const { ElectionCache } = await import("/model/election_cache.js");
    const { read } = await import("/model/recording.js");
    const { diagnose, isResponsive, leaderOf, partitionText } = await import("/model/diagnosis.js");
    const { electionsOf } = await import("/model/elections.js");
    const { erasOf, isMilestone } = await import("/model/eras.js");
    const { newestOf } = await import("/model/replay.js");
    const { headlineOf, healthOf } = await import("/model/health.js");
    const { head, frames } = read(Uint8Array.from(atob(recording), (letter) => letter.charCodeAt(0)));
    const model = new Model();
    const book = new ElectionCache(model);
    model.load(head, frames);
    const termOf = ({ leader, heir, epoch }) => [leader ?? heir, epoch];
    const eras = erasOf(model.events(null, -Infinity, Infinity, isMilestone), model.members);
    const moments = times.map((ms) => {
        model.scrub(ms);
        const scene = model.scene();
        const leader = leaderOf(scene);
        const serving = [...scene.states.values()].filter((it) => isResponsive(it) && it.serving);
        const era = eras.find(({ from_ms, to_ms }) => from_ms <= ms && ms < to_ms);
        // A live page has no events from after the shown time.
        const election = newestOf(electionsOf(book.frames.filter((it) => it.wall_ms <= ms)), ms, model.members);
        const looking = [...scene.states.values()].filter((it) => isResponsive(it) && it.role === "looking");
        return {
            serving: serving.map(({ id, leader, epoch }) => [id, leader, epoch]),
            leader: leader && [leader.id, leader.epoch],
            banner: healthOf(scene), headline: headlineOf(scene), sides: partitionText(scene),
            election: election && termOf(election), era: era ? termOf(era) : null,
            looking: looking.map(({ id }) => [id, diagnose(scene, id).awaited]),
        };
    });
    return { moments, elections: book.elections.filter((it) => !it.joined && it.epoch !== null).map(termOf) };
}"""


class ObservedTrace(RecordedTrace, trio.abc.Instrument):
    """Keeps the simulator's state at the end of every millisecond in which it has changed."""

    def __init__(self, recorder):
        super().__init__(recorder, None)
        self.nemesis, self.moments, self.terms = None, {}, {}
        self._last = None
        self._is_due = None
        self._end_s = math.inf

    def add(self, time_s, peer, event):
        super().add(time_s, peer, event)
        if self._is_due is None:
            trio.lowlevel.add_instrument(self)
        self._is_due = True
        if isinstance(event, FaultInjected) and event.fault == "calm":
            self._end_s = time_s + simulation.CALM_S  # The final checks then inject faults without recording them.

    def note_process(self, peer, state):
        super().note_process(peer, state)
        self._is_due = True

    def after_task_step(self, task):
        if not self._is_due or not hasattr(self.nemesis, "ensemble") or trio.current_time() >= self._end_s:
            return
        nemesis, self._is_due = self.nemesis, False
        peers = [it for it in nemesis.ensemble.peers.values() if it.running and it.id not in nemesis.frozen]
        serving = {it.id: (it.established.leader, it.established.epoch) for it in peers if it.established}
        reaches = {a.id: {b.id for b in peers if nemesis.network.connected(a.node, b.node)} for a in peers}
        state = serving, reaches, {it.id for it in peers if it.state == "following"}
        self.terms |= {term: None for peer, term in serving.items() if peer == term[0]}
        stopping = (it.life for it in nemesis.ensemble.peers.values() if it.begun and not it.running)
        if any(not (life.power_off or life.ended.is_set()) for life in stopping):
            state, self._is_due = None, True  # A peer that is asked to stop takes a moment to do so.
        if state != self._last:
            self._last = self.moments[int(trio.current_time() * 1000)] = state


def draw_plan(seed):
    """Return a plan in which partitions overlap only if each puts every peer on a side.

    The page describes a network by its sides, which cannot express the other combinations.
    """
    plan = Choice(peers=(3, 5)[seed % 2], safety_s=20.0, kinds=KINDS, workloads=(), plain=True).plan(seed)
    faults = plan.faults
    if seed % 3 == 0:  # Few drawn plans cut the leader off.
        faults += (Fault(at_s=2.0 + seed % 10, kind="partition", lasts_s=10.0, a=0.0, b=0.0, size=0.0),)
    partitions = [it for it in faults if it.kind == "partition"]

    def overlaps(fault):
        others = (it for it in partitions if it is not fault)
        return any(it.at_s <= fault.at_s + fault.lasts_s and fault.at_s <= it.at_s + it.lasts_s for it in others)

    bridged = [it for it in partitions if BRIDGED_SIZES[0] <= it.size < BRIDGED_SIZES[1] and overlaps(it)]
    return msgspec.structs.replace(plan, faults=tuple(it for it in faults if it not in bridged))


def record(plan):
    file = io.BytesIO()
    trace = ObservedTrace(Recorder(file, "", initial_members(plan)))
    create = simulation.Nemesis

    def capture(*arguments):
        trace.nemesis = create(*arguments)
        return trace.nemesis

    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as pool:  # Playwright's loop owns this thread.
        patch.setattr(simulation, "Nemesis", capture)
        report = pool.submit(simulation.simulate, plan, trace=trace).result()
    assert report.failure is None
    return file.getvalue(), trace


def check_moment(said, state, is_quorum):
    serving, reaches, following = state
    assert {peer: (leader, epoch) for peer, leader, epoch in said["serving"]} == serving
    # A leader whose followers still synchronize may or may not count as one.
    claimed = {term for peer, term in serving.items() if peer == term[0]}
    certain = {term for term in claimed if is_quorum({it for it in reaches[term[0]] if serving.get(it) == term})}
    possible = {term for term in claimed if is_quorum(reaches[term[0]] & {term[0], *following})}
    leader = said["leader"] and tuple(said["leader"])
    assert leader in (certain or {None, *possible})
    assert (said["era"] and tuple(said["era"])) in (certain or {None, *possible})
    if certain:
        assert tuple(said["election"]) in certain
    for peer, awaited in said["looking"]:
        assert awaited.startswith("No leader is possible") == (not is_quorum(reaches[peer]))
    has_quorum = any(map(is_quorum, reaches.values()))
    if said["banner"]["level"] != "unknown":
        assert (said["banner"]["level"] == "down") == (leader is None)
        reason = said["banner"]["reason"]
        assert any(words in reason for words in ("no quorum", "no side has", "no peer is")) == (not has_quorum)
    if leader:
        assert said["headline"].startswith(f"peer {leader[0]} leads epoch {leader[1]};")
    if said["sides"]:
        assert ("has the quorum" in said["sides"]) <= (leader is not None)
        assert ("has a quorum" in said["sides"]) <= has_quorum
        assert said["sides"].count("accepts writes") <= 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", SEEDS)
def test_page_agrees_with_the_simulator(modules, seed):
    plan = draw_plan(seed)
    recording, trace = record(plan)
    moments = {ms: state for ms, state in trace.moments.items() if state is not None}
    page = modules.evaluate(STATEMENTS, [base64.b64encode(recording).decode(), list(moments)])
    assert trace.terms
    for said, (ms, state) in zip(page["moments"], moments.items(), strict=True):
        try:
            check_moment(said, state, trace.nemesis.ensemble.peers[1].config.quorum_config().contains_quorum)
        except AssertionError as error:
            error.add_note(f"at {ms} ms, the page says {said}, and the simulator has {state}")
            raise
    last_epoch = max(epoch for _, epoch in trace.terms)
    assert [(leader, epoch) for leader, epoch in page["elections"] if epoch <= last_epoch] == list(trace.terms)
