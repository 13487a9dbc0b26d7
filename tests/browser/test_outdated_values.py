"""No tab shows an outdated value as current, and the charts and the phone layout are readable, in both browsers."""

import os
import re
import signal
from contextlib import ExitStack, contextmanager
from itertools import pairwise, product

import pytest

from tests.browser.conftest import RunningEnsemble
from tests.kit.samples import sample
from trioquorum.client.blocking import Client

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.interop, pytest.mark.timeout(180)]

BROWSERS = ("chromium", "firefox")
STALENESS = {"kill": "unreachable", "pause": "paused", "SIGSTOP": "silent", "cut": "no quorum"}
LEADER = "Number(document.querySelector('.peer.role-leading.serving:not(.gone)')?.dataset.peer)"
TRANSACTIONS, LATENCY = (f".chart:nth-child({number}) .readout" for number in (1, 2))


def open_healthy(tab, running, width=1280):
    """Load the page, wait until all peers serve, and return the leader."""
    tab.open(running.url, width)
    tab.wait_for_text('#health[data-level="healthy"]')
    return tab.wait_for(LEADER)


@contextmanager
def inject(tab, running, fault, peer):
    """Inject a fault for the duration of the block. The page is notified of every fault except SIGSTOP."""
    row = f'#controls tr[data-peer="{peer}"]'
    with ExitStack() as undo:
        if fault == "SIGSTOP":
            os.kill(running.process_of(peer), signal.SIGSTOP)
            undo.callback(os.kill, running.process_of(peer), signal.SIGCONT)
        elif fault == "cut":
            tab.click(f'{row} input[value="1"]')
            tab.click("#partition")
            undo.callback(tab.click, "#heal")
        else:
            tab.click(f'{row} [data-do="{fault}"]')
            undo.callback(tab.click, f'{row} [data-do="{"restart" if fault == "kill" else "resume"}"]')
        yield


def connect_tree(tab, peer):
    """Connect the Tree tab's session to ``peer``, which thereby has a client."""
    menu = "document.querySelector('.view-tree .foot select')"
    tab.evaluate(f"{menu}.value = {peer}")
    tab.click("#tab-tree")
    tab.wait_for_text(".at-session", lambda text: text.endswith(f"at peer {peer}"))


@pytest.mark.daily
@pytest.mark.parametrize(
    ("each_browser", "fault", "role"),
    sample(
        product(BROWSERS, STALENESS, ("leader", "follower")),
        long=[("chromium", "kill", "leader"), ("chromium", "pause", "follower")],
    ),
    indirect=["each_browser"],
    scope="module",
)
def test_tabs_mark_a_failed_peer_until_it_recovers(each_browser, running, fault, role):
    tab, staleness = each_browser, STALENESS[fault]
    leader = open_healthy(tab, running)
    peer = leader if role == "leader" else leader % 3 + 1
    name = f"peer {peer}"
    note = f"no connection to {name}" if fault == "kill" else f"Peer {peer} (is|has) {staleness}"
    connect_tree(tab, peer)
    tab.click("#tab-clients")
    tab.wait_for_text(".clients .who", lambda text: name in text)

    with inject(tab, running, fault, peer):
        for view in ("clients", "top"):
            tab.click(f"#tab-{view}")
            tab.wait_for_text(f".view-{view} .stale-note", re.compile(note).search)
            if fault != "cut":
                tab.wait_for_text(f".view-{view} .who", lambda text: name not in text)
        tab.click("#tab-tree")
        if fault == "kill":  # The session moves to another peer, so the znodes are current again.
            tab.wait_for_text(".at-session", lambda text: "at peer" in text and name not in text)
        else:
            tab.wait_for_text(".view-tree .stale-note", lambda text: "may be outdated" in text)
        tab.click("#tab-tasks")
        expected = {"kill": "cannot reach", "cut": "Cancelled"}.get(fault, "Stale")
        tab.wait_for_text(f".task-trees section:nth-child({peer}) > *", lambda text: expected in text)
        tab.click("#tab-charts")
        readout = f"{name}: 0 (no quorum)" if fault == "cut" else f"{name}: {staleness}"
        tab.wait_for_text(TRANSACTIONS, lambda text: readout in text)
        tab.wait_for("document.querySelectorAll('.links .learner-link').length === 1")
        if fault == "kill":
            tab.wait_for_text(f'#controls tr[data-peer="{peer}"] .state', lambda text: text == "✕ killed")
        elif fault != "cut":
            tab.wait_for_text(f'.peer[data-peer="{peer}"] .lag', lambda text: text == "(last known)")
        tab.wait_for(LEADER, lambda current: current and current != peer)

    tab.wait_for_text(TRANSACTIONS, re.compile(r"(peer \d: \d+ ){3}").fullmatch)
    tab.wait_for_text(LATENCY, lambda text: name not in text)
    for view in ("tree", "clients", "top", "tasks"):
        tab.click(f"#tab-{view}")
        tab.wait_for_text(f".view-{view}")
        tab.wait_for_text(".stale-note", lambda text: not text)
    assert tab.problems == []


@pytest.mark.nightly
def test_stopped_ensemble_has_no_current_values(each_browser, tmp_path):
    tab = each_browser
    with RunningEnsemble(tmp_path) as running:
        open_healthy(tab, running)
        tab.click("#tab-top")
        tab.wait_for_text(".total", lambda text: "requests/s" in text)
    tab.wait_for_text(".total", lambda text: text == "No measurements")
    tab.wait_for_text("#controls .state", lambda text: text.split() == ["unknown"] * 3)


@pytest.mark.daily
@pytest.mark.parametrize(
    ("each_browser", "width"),
    sample(product(BROWSERS, (360, 390)), long=[("chromium", 360)]),
    indirect=["each_browser"],
    scope="module",
)
def test_phone_has_words_on_buttons_and_shows_every_client_column(each_browser, running, width):
    tab = each_browser
    open_healthy(tab, running, width)
    buttons = "[...document.querySelectorAll('button:not(.close)')].filter((it) => it.checkVisibility())"
    for view, content in (("ensemble", "#controls .state"), ("election", ".election-summary")):
        tab.click(f"#tab-{view}")
        tab.wait_for_text(content)
        assert tab.evaluate(f"{buttons}.map((it) => it.innerText).filter((text) => !/[a-z0-9]/.test(text))") == []
        assert tab.evaluate(f"{buttons}.every((it) => it.getBoundingClientRect().right <= {width})")
    with Client(running.hosts) as client:
        path = client.create("/" + "long" * 30, b"", ephemeral=True)
        tab.click("#tab-clients")
        tab.wait_for_text(".clients td", lambda text: path in text)
        assert tab.evaluate("document.querySelector('.clients').getBoundingClientRect().right") <= width


CUT_PLACEHOLDERS = """[...document.querySelectorAll("input[placeholder]")].filter((input) => {
    input.value = input.placeholder;
    const overflows = input.scrollWidth > input.clientWidth;
    input.value = "";
    return overflows;
}).map((input) => input.placeholder)"""


@pytest.mark.daily
@pytest.mark.parametrize("each_browser", sample(BROWSERS, long=["chromium"]), indirect=True, scope="module")
def test_placeholders_and_peer_names_fit_on_a_desktop(each_browser, running):
    tab = each_browser
    open_healthy(tab, running)
    with Client(running.hosts) as client:
        path = client.create("/" + "wide" * 30, b"", ephemeral=True)
        for view in ("events", "tasks", "tree", "clients"):
            tab.click(f"#tab-{view}")
            tab.wait_for_text(f".view-{view}")
            assert tab.evaluate(CUT_PLACEHOLDERS) == []
        tab.wait_for_text(".clients td", lambda text: path in text)
        assert tab.evaluate("document.querySelector('.clients .who').getClientRects().length") == 1


CHARTS = """async ({ peers, value, fault, skew_ms, past, samples }) => {
    const { Model } = await import("/model/model.js");
    const { mount } = await import("/views/charts.js");
    const model = new Model();
    const now_ms = 2e12;
    Date.now = () => now_ms;
    performance.now = () => 0; // all charts are then drawn in one time slice
    const ids = Array.from({ length: peers }, (_, at) => at + 1);
    model.members = ids.map((id) => ({ id, role: "participant", group: null }));
    for (const id of ids) {
        const report = (fact, age_ms) => model.take(id, { frame: "event", seq: -1, wall_ms: now_ms - age_ms, fact });
        model.linkIs(id, "live");
        report({ event: "state_changed", new: id === 1 ? "leading" : "following" }, 50_000);
        report({ event: "established", leader: 1, epoch: 1, zxid: 0 }, 49_000);
        for (const { age_ms, ...sample } of samples ?? [{ age_ms: skew_ms, period_ms: 1000, txns: value }]) {
            model.take(id, { frame: "sample", wall_ms: now_ms - age_ms, ...sample });
        }
    }
    if (fault === "kill" || fault === "remove") model.linkIs(1, "lost");
    if (fault === "remove") model.members.shift();
    const root = document.body.appendChild(document.createElement("div"));
    const view = mount(root, { model });
    const canvas = root.querySelector("canvas");
    canvas.style = "width: 300px; height: 118px";
    const pen = canvas.getContext("2d");
    let drawn;
    pen.clearRect = () => { drawn = { labels: [], band_end: 0, right: 0 }; };
    pen.fillText = (text, x, y) => drawn.labels.push({ text, x, y });
    pen.fillRect = (x, y, width) => { if (y === 0) drawn.band_end = x + width; };
    pen.lineTo = (x) => { drawn.right = Math.max(drawn.right, x); };
    view.shown(true);

    const since_wall_ms = now_ms - 30_000;
    const groups = fault === "cut" ? [[1], ids.slice(1)] : [];
    const state = fault === "pause" ? "paused" : "running";
    model.ensembleIs({ peers: [{ id: 1, state, since_wall_ms }], groups, parted_wall_ms: since_wall_ms });
    const stepDown = { event: "state_changed", new: "looking" };
    if (fault === "cut") model.take(1, { frame: "event", seq: -1, wall_ms: now_ms, fact: stepDown });
    if (past) model.scrub(now_ms);
    dispatchEvent(new Event("resize"));
    const readouts = [...root.querySelectorAll(".readout")].map((it) => it.textContent.trim());
    return { ...drawn, readout: readouts[0], readouts };
}"""


def draw_chart(page, **changes):
    """Draw the chart of transactions from synthetic frames, and return its labels, its extents and its readout."""
    return page.evaluate(CHARTS, {"peers": 3, "value": 30, "fault": None, "skew_ms": 0, "past": False} | changes)


@pytest.mark.daily
@pytest.mark.parametrize(("peers", "value"), sample(product((1, 3, 9), (0, 1, 4, 17, 4000)), long=[(9, 4), (3, 0)]))
def test_chart_has_whole_counts_a_time_axis_and_labels_beside_the_data(modules, peers, value):
    chart = draw_chart(modules, peers=peers, value=value, skew_ms=2000)
    texts = [label["text"] for label in chart["labels"]]
    assert all(re.fullmatch(r"\d+k?", text) for text in texts[:3]), texts
    assert texts[3:6] == ["\N{MINUS SIGN}60 s", "\N{MINUS SIGN}30 s", "now"]
    baselines = sorted(label["y"] for label in chart["labels"] if label["x"] > chart["right"])
    assert len(baselines) == peers
    assert all(lower - upper > 10 for upper, lower in pairwise([0, *baselines]))
    assert baselines[-1] <= 118


@pytest.mark.daily
@pytest.mark.parametrize(
    ("rate", "period_ms"), sample(product((1, 3, 10), (250, 270, 500)), long=[(1, 270), (10, 250)])
)
def test_chart_shows_a_steady_rate_at_every_phase(modules, rate, period_ms):
    totals = [rate * period_ms * number // 1000 for number in range(20)]
    counts = [after - before for before, after in pairwise(totals)]
    for end in range(12, 20):
        samples = [{"age_ms": (end - at) * period_ms, "period_ms": period_ms, "txns": counts[at]} for at in range(end)]
        assert draw_chart(modules, peers=1, samples=samples)["readout"] == f"peer 1: {rate}"


@pytest.mark.daily
@pytest.mark.parametrize("change", [{}, {"role": "following"}, {"epoch": 2}, {"age_ms": 0}])
def test_timings_cover_the_recent_samples_of_one_role_and_epoch(modules, change):
    def build_sample(age_ms, count, duration_ms):
        timings = dict.fromkeys(("commit_ms_p50", "commit_ms_p99", "fsync_ms", "loop_lag_ms"), duration_ms)
        counts = {"txns": count, "fsyncs": count}
        return {"age_ms": age_ms, "period_ms": 250, "role": "leading", "epoch": 1} | counts | timings

    samples = [build_sample(2500, 1, 6), build_sample(2250, 3, 2), build_sample(2000, 0, None) | change]
    rate, latency, flush, *_, lag = draw_chart(modules, peers=1, samples=samples)["readouts"]
    if change:
        assert (rate, latency, flush, lag) == ("peer 1: 0", "", "", "")
    else:
        assert (latency, flush, lag) == ("peer 1: 3.00 / 6.00", "peer 1: 3.00", "peer 1: 6.0")


@pytest.mark.daily
@pytest.mark.parametrize(
    ("fault", "expected"), [("pause", "peer 1: paused"), ("kill", "peer 1: unreachable"), ("remove", "")]
)
def test_readouts_name_a_failed_member_without_samples_in_the_time_range(modules, fault, expected):
    assert set(draw_chart(modules, fault=fault, skew_ms=90_000)["readouts"]) == {expected}


@pytest.mark.daily
@pytest.mark.parametrize("fault", ["pause", "cut"])
def test_leader_band_ends_before_a_successor_is_elected(modules, fault):
    chart = draw_chart(modules, fault=fault)
    [middle] = (label["x"] for label in chart["labels"] if label["text"].endswith("30 s"))
    assert chart["band_end"] == pytest.approx(middle, abs=2)


@pytest.mark.daily
def test_status_omits_what_a_paused_peer_last_reported(modules):
    script = """async () => {
        const model = new (await import("/model/model.js")).Model();
        const refusals = [{ action: "vote", reason: "the disk is full", remedy: "free some space" }];
        for (const id of [1, 2]) {
            model.take(id, { frame: "event", seq: -1, wall_ms: 1, fact: { event: "state_changed", new: "looking" } });
            model.take(id, { frame: "sample", wall_ms: 2, refusals });
        }
        model.ensembleIs({ peers: [{ id: 1, state: "paused", since_wall_ms: 3 }], groups: [], parted_wall_ms: 0 });
        (await import("/views/status.js")).mount(document.body, { model, book: { elections: [] } });
        return [document.body.textContent, (await import("/model/health.js")).headlineOf(model.scene())];
    }"""
    status, headline = modules.evaluate(script)
    assert re.findall(r"peer (\d) refuses", status) == ["2"]
    assert headline == "no leader; 1 of 2 peers is in an election"


NOTE = """async (situation) => {
    const model = new (await import("/model/model.js")).Model();
    const report = (id, fact) => model.take(id, { frame: "event", seq: -1, wall_ms: 1, fact });
    model.members = [1, 2, 3].map((id) => ({ id, role: "participant", group: null }));
    for (const id of ["proxy", "java"].includes(situation) ? [1, 2] : [1, 2, 3]) {
        const role = id === 1 ? "leading" : "following";
        model.linkIs(id, "live");
        report(id, { event: "state_changed", new: situation === "looking" ? "looking" : role });
    }
    if (situation === "java") report(1, { event: "member_seen", member: 3, role: "follower", runs: "ZooKeeper" });
    if (situation === "removed") model.linkIs(model.members.pop().id, "lost");
    return (await import("/views/stale_note.js")).describeStalePeers(model, "clients");
}"""
NO_CONNECTION = r"This page has no connection to peer 3, [^.]*\."
NOTES = {"proxy": NO_CONNECTION, "java": NO_CONNECTION, "removed": "", "looking": r"(Peer \d has no quorum.*){3}"}


@pytest.mark.daily
@pytest.mark.parametrize("situation", NOTES)
def test_note_claims_only_what_the_page_knows(modules, situation):
    assert re.fullmatch(NOTES[situation], modules.evaluate(NOTE, situation))


@pytest.mark.daily
def test_certificate_problem_is_a_warning(modules):
    assert modules.evaluate("import('/model/words.js').then(({ isWarning }) => isWarning('certificate_problem'))")


@pytest.mark.daily
def test_slow_machine_still_redraws_every_chart(modules):
    script = """async () => {
        const turns = (await import("/views/event_text.js")).inTurns();
        const drawn = [];
        performance.now = () => 1000 * drawn.length; // each chart uses up a time slice
        for (let call = 0; call < 3; call++) turns([1, 2, 3], (chart) => drawn.push(chart));
        return [...drawn];
    }"""
    assert modules.evaluate(script) == [1, 2, 3]


@pytest.mark.daily
@pytest.mark.parametrize("past", [False, True])
def test_old_timestamp_is_clock_skew_when_live_and_an_outdated_sample_in_the_past(modules, past):
    assert ("peer 1: 30" in draw_chart(modules, skew_ms=10_000, past=past)["readout"]) is not past
