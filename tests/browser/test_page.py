"""The page in a real Chromium: of an ensemble, of a feed with gaps, and of ``trioquorum simulate --live``."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import WebSocketRoute, expect

from tests.browser.conftest import WITHIN_MS, RunningEnsemble, Started, Watched
from tests.kit.launcher import WITHIN_S
from tests.kit.samples import sample
from trioquorum.server.admin.feed import EventFrame, decode_frames

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.interop]

# ----------------------------------------------------------------------------------------------------------------------
# The page in a real Chromium: it loads, shows elections and partitions, looks back, keeps and opens recordings.


def test_page_loads_without_errors_or_external_requests(blank: Watched, running: RunningEnsemble) -> None:
    page, requests = blank.page, blank.record_requests()
    blank.open_ensemble(running.url)
    expect(page.locator("#summary")).to_contain_text("3 of 3 peers serve")
    for tab in ("election", "charts", "tree", "tasks", "events"):
        blank.tab(tab)
        expect(page.locator(f".view-{tab}")).to_be_visible()
    assert {urlsplit(url).hostname for url in requests} == {"127.0.0.1"}
    assert all(urlsplit(url).scheme in ("http", "ws") for url in requests)
    blank.tab("election")
    expect(page.locator(".election-summary")).to_contain_text("was elected in round")
    expect(page.locator(".sequence .seq-vote_heard").first).to_be_attached()
    assert blank.problems == []


@pytest.mark.daily
def test_keyboard_navigation_and_control_labels(opened: Watched) -> None:
    page = opened.page
    page.focus("#tab-election")
    page.keyboard.press("ArrowRight")
    expect(page.locator("#tab-charts")).to_be_focused()
    expect(page.locator("#tab-charts")).to_have_attribute("aria-selected", "true")
    page.keyboard.press("ArrowLeft")
    expect(page.locator("#tab-election")).to_have_attribute("aria-selected", "true")
    unnamed = page.evaluate(
        "[...document.querySelectorAll('button, input, select, textarea')]"
        ".filter((it) => !it.hidden && !it.textContent && !it.labels?.length && !it.ariaLabel)"
        ".map((it) => it.outerHTML)"
    )
    assert unnamed == []


@pytest.mark.daily
@pytest.mark.parametrize("width", sample([360, 1280], long=[360]))
def test_no_horizontal_overflow(opened: Watched, width: int) -> None:
    opened.page.set_viewport_size({"width": width, "height": 780})
    for tab in ("election", "charts", "tree", "tasks", "events"):
        opened.tab(tab)
        assert opened.page.evaluate("document.documentElement.scrollWidth") <= width, tab


@pytest.mark.daily
@pytest.mark.parametrize("scheme", sample(["light", "dark"], long=["dark"]))
def test_theme_follows_preference_and_can_be_toggled(blank: Watched, running: RunningEnsemble, scheme: str) -> None:
    blank.page.emulate_media(color_scheme="dark" if scheme == "dark" else "light")
    blank.page.goto(running.url)
    expect(blank.page.locator("html")).to_have_attribute("data-theme", scheme)
    blank.page.click("#theme")
    expect(blank.page.locator("html")).to_have_attribute("data-theme", "light" if scheme == "dark" else "dark")


def test_election_is_shown_after_leader_is_killed(opened: Watched) -> None:
    page = opened.page
    opened.tab("election")
    old = opened.leader()
    opened.order(old, "kill")
    opened.wait_role(old, "unreachable")
    page.wait_for_selector(f'.peer.role-leading.serving:not([data-peer="{old}"])')
    new = opened.leader()
    assert new != old
    expect(page.locator(".election-summary")).to_contain_text(f"peer {new} was elected in round")
    expect(page.locator('.step[data-event="vote_heard"]').first).to_contain_text("learns that peer")
    expect(page.locator('.step[data-event="elected"]').first).to_contain_text(f"peer {new} is elected")
    expect(page.locator("#summary")).to_contain_text("2 of 3 peers serve")
    opened.order(old, "restart")
    page.wait_for_selector(f'.peer[data-peer="{old}"].serving')
    opened.tab("events")
    expect(page.locator('.log tr[data-event="elected"]', has_text=f"peer {new} is elected").first).to_be_visible()
    expect(page.locator('.log tr[data-event="elected"]').first).to_contain_text(f"finds peer {new} as the leader")


@pytest.mark.nightly
def test_election_is_shown_after_leader_process_crash(tmp_path: Path, blank: Watched) -> None:
    """The process is killed directly, not through the ensemble's controls."""
    page = blank.page
    with RunningEnsemble(tmp_path) as running:
        page.goto(running.url)
        old = blank.leader()
        os.kill(running.process_of(old), signal.SIGKILL)
        blank.wait_role(old, "unreachable")
        page.wait_for_selector(f'.peer.role-leading.serving:not([data-peer="{old}"])')
        blank.tab("election")
        new = blank.leader()
        expect(page.locator(".election-summary")).to_contain_text(f"peer {new} was elected in round")
        expect(page.locator("#summary")).to_contain_text("2 of 3 peers serve")
    assert blank.problems == []


def test_paused_peer_is_shown(opened: Watched) -> None:
    follower = next(peer for peer in (1, 2, 3) if opened.role(peer) == "following")
    opened.order(follower, "pause")
    opened.wait_role(follower, "paused")
    opened.order(follower, "resume")
    opened.page.wait_for_selector(f'.peer[data-peer="{follower}"].serving:not(.gone)')


@pytest.mark.daily
def test_partition_is_shown_and_healed(opened: Watched) -> None:
    page = opened.page
    leader = opened.leader()
    others = [peer for peer in (1, 2, 3) if peer != leader]
    page.check(f'input[name="side-{leader}"][value="1"]')
    page.click("#partition")
    for other in others:
        page.wait_for_selector(f'[data-cut="{min(leader, other)}-{max(leader, other)}"]', state="attached")
    expect(page.locator(".links .cross")).to_have_count(2)
    opened.wait_role(leader, "looking")
    page.wait_for_selector(f'.peer.role-leading.serving:not([data-peer="{leader}"])')
    page.click("#heal")
    expect(page.locator(".links .cross")).to_have_count(0)
    page.wait_for_selector(f'.peer[data-peer="{leader}"].serving')


@pytest.mark.daily
def test_timeline_scrubbing_and_recording_playback(opened: Watched, running: RunningEnsemble, tmp_path: Path) -> None:
    page = opened.page
    old = opened.leader()
    opened.order(old, "kill")
    page.wait_for_selector(f'.peer.role-leading.serving:not([data-peer="{old}"])')
    new = opened.leader()
    opened.order(old, "restart")
    page.wait_for_selector(f'.peer[data-peer="{old}"].serving')
    opened.tab("events")
    died_ms = page.evaluate("Number(document.querySelector('#scrub').max)")

    def look_back(until_leader: int) -> None:
        """Move the time slider back until ``until_leader`` is shown as the leader."""
        newest, oldest = died_ms, page.evaluate("Number(document.querySelector('#scrub').min)")
        at = newest
        while at > oldest and opened.page.locator(f'.peer[data-peer="{until_leader}"].role-leading').count() == 0:
            at -= 100
            page.evaluate(
                """(at) => { const bar = document.querySelector('#scrub'); bar.value = at;
                             bar.dispatchEvent(new Event('input')); }""",
                at,
            )
            page.wait_for_timeout(20)
        expect(page.locator(f'.peer[data-peer="{until_leader}"]')).to_have_attribute("data-role", "leading")

    look_back(old)
    expect(page.locator("#summary")).to_contain_text(f"In the past: peer {old} leads")
    page.click("#live")
    expect(page.locator("#summary")).to_contain_text(f"peer {new} leads")

    with page.expect_download() as download:
        page.click("#save")
    download.value.save_as(tmp_path / "live.rec")
    opened.open_paused(tmp_path / "live.rec")
    opened.show_end_of_recording()
    expect(page.locator("#summary")).to_contain_text("Recording: live,")
    expect(page.locator("#controls")).to_be_hidden()
    look_back(old)
    page.click("#play")
    expect(page.locator("#play")).to_contain_text("Stop")
    page.wait_for_selector(f'.peer[data-peer="{new}"].role-leading')


@pytest.mark.nightly
def test_simulation_recording_opens(opened: Watched, tmp_path: Path) -> None:
    page = opened.page
    command = [sys.executable, "-m", "trioquorum", "simulate", "--seed", "7", "--record", str(tmp_path / "seven.rec")]
    subprocess.run(command, check=True, capture_output=True, timeout=WITHIN_S)
    opened.open_paused(tmp_path / "seven.rec")
    opened.show_end_of_recording()
    expect(page.locator("#summary")).to_contain_text("Recording: seed 7")
    opened.tab("election")
    expect(page.locator(".election-summary")).to_contain_text("was elected in round")
    opened.tab("events")
    expect(page.locator(".log tbody tr").first).to_be_visible()


@pytest.mark.nightly
def test_invalid_recording_shows_error(opened: Watched, tmp_path: Path) -> None:
    (tmp_path / "wrong.rec").write_bytes(b"\x93\x01\x02")
    opened.page.set_input_files("#recording", tmp_path / "wrong.rec")
    expect(opened.page.locator(".toast")).to_contain_text("That file cannot be opened")
    assert opened.leader()


@pytest.mark.daily
def test_chart_readout_follows_cursor(opened: Watched) -> None:
    page = opened.page
    opened.tab("charts")
    chart = page.locator(".chart", has_text="Sessions")
    expect(chart.locator(".readout")).to_contain_text("peer 3:")
    chart.locator("canvas").focus()
    page.keyboard.press("ArrowRight")
    expect(chart.locator(".readout")).to_contain_text(":", timeout=WITHIN_MS)


@pytest.mark.daily
def test_tasks_tab_shows_every_peer(opened: Watched) -> None:
    opened.tab("tasks")
    for peer in (1, 2, 3):
        expect(opened.page.locator(f'.task-tree[data-peer="{peer}"]')).to_contain_text("log writer")


# ----------------------------------------------------------------------------------------------------------------------
# What the page makes of a feed with gaps, and of somebody who wants less motion.


class Leaky:
    """A proxy for all feeds that drops events, but no other frames, while ``leaks`` is set."""

    def __init__(self, watched: Watched) -> None:
        self.leaks = False
        self.lost: set[str] = set()
        watched.page.route_web_socket("**/feed", self._route)

    def _route(self, page_end: WebSocketRoute) -> None:
        peer_end = page_end.connect_to_server()

        def passed(message: str | bytes) -> None:
            assert isinstance(message, bytes)
            events = {frame.fact["event"] for frame in decode_frames(message) if isinstance(frame, EventFrame)}
            if self.leaks and events:
                self.lost |= events
            else:
                page_end.send(message)

        peer_end.on_message(passed)


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Started]:
    with Started(tmp_path_factory.mktemp("gaps"), "simulate", "--live") as running:
        yield running


@pytest.mark.daily
def test_dropped_events_are_refetched(blank: Watched, started: Started) -> None:
    leaky = Leaky(blank)
    page = blank.page
    page.goto(started.url)
    leader = blank.leader()
    struck = next(peer for peer in (1, 2, 3) if peer != leader)
    blank.tab("events")
    page.select_option(".view-events select", str(leader))
    left = page.locator('.log [data-event="learner_left"]')
    synced = page.locator('.log [data-event="learner_synced"]')
    expect(synced).not_to_have_count(0)
    lefts, syncs = left.count(), synced.count()
    leaky.leaks = True
    blank.order(struck, "kill")
    blank.wait_role(struck, "unreachable")
    blank.order(struck, "restart")
    while not leaky.lost >= {"learner_left", "learner_synced"}:
        page.wait_for_timeout(50)
    assert (left.count(), synced.count()) == (lefts, syncs), "the page was told nothing"
    leaky.leaks = False
    blank.order(struck, "kill")  # whose events show that there were others before
    expect(left).to_have_count(lefts + 2)
    expect(synced).to_have_count(syncs + 1)
    blank.order(struck, "restart")
    expect(synced).to_have_count(syncs + 2)
    assert blank.problems == []


@pytest.mark.daily
@pytest.mark.parametrize("motion", ["reduce", "no-preference"])
def test_reduced_motion_disables_animations(blank: Watched, started: Started, motion: str) -> None:
    page = blank.page
    page.emulate_media(reduced_motion="reduce" if motion == "reduce" else "no-preference")
    page.goto(started.url)
    leader = blank.leader()
    page.evaluate(
        "() => { window.flew = 0; new MutationObserver((seen) => { for (const { addedNodes } of seen)"
        " for (const node of addedNodes) window.flew += node.classList?.contains('flight') ?? false; })"
        ".observe(document.querySelector('#picture'), { childList: true, subtree: true }); }"
    )
    page.locator("#picture").get_by_label("transactions").check()
    zxid = page.locator(f'.peer[data-peer="{leader}"] .zxid')
    seen = zxid.text_content() or ""
    expect(zxid).not_to_have_text(seen)
    other = next(peer for peer in (1, 2, 3) if peer != leader)
    blank.order(other, "restart")  # it looks: votes come and go, and its frame would turn
    page.wait_for_selector(f'.peer[data-peer="{other}"].serving')
    moves = page.evaluate("document.getAnimations().length")
    if motion == "reduce":
        assert (page.evaluate("window.flew"), moves) == (0, 0)
    else:
        page.wait_for_function("window.flew > 0")
    assert blank.problems == []


# ----------------------------------------------------------------------------------------------------------------------
# The page of ``trioquorum simulate --live``: peers in one process, shown and broken like those of an ensemble.


@pytest.fixture
def simulated(tmp_path: Path, blank: Watched) -> Iterator[Watched]:
    """Yield the page of a serving simulation, and check at teardown that it recorded no problems."""
    with Started(tmp_path, "simulate", "--live") as started:
        blank.page.goto(started.url)
        blank.leader()
        yield blank
    assert blank.problems == []


@pytest.mark.daily
def test_live_simulation_shows_leader_failover(simulated: Watched) -> None:
    page = simulated.page
    simulated.tab("election")
    old = simulated.leader()
    simulated.order(old, "kill")
    simulated.wait_role(old, "unreachable")
    expect(page.locator(f'#controls tr[data-peer="{old}"] .state')).to_have_text("✕ ended")
    page.wait_for_selector(f'.peer.role-leading.serving:not([data-peer="{old}"])')
    new = simulated.leader()
    assert new != old
    expect(page.locator(".election-summary")).to_contain_text(f"peer {new} was elected in round")
    expect(page.locator("#summary")).to_contain_text("2 of 3 peers serve")
    simulated.order(old, "restart")
    page.wait_for_selector(f'.peer[data-peer="{old}"].serving')
    expect(page.locator("#summary")).to_contain_text("3 of 3 peers serve")


@pytest.mark.nightly
def test_live_simulation_shows_pause_and_partition(simulated: Watched) -> None:
    page = simulated.page
    leader = simulated.leader()
    simulated.order(leader, "pause")
    simulated.wait_role(leader, "paused")
    page.wait_for_selector(f'.peer.role-leading.serving:not([data-peer="{leader}"])')
    simulated.order(leader, "resume")
    page.wait_for_selector(f'.peer[data-peer="{leader}"][data-role="following"].serving')
    page.check(f'input[name="side-{leader}"][value="1"]')
    page.click("#partition")
    expect(page.locator(".links .cross")).to_have_count(2)
    simulated.wait_role(leader, "looking")
    page.click("#heal")
    expect(page.locator(".links .cross")).to_have_count(0)
    page.wait_for_selector(f'.peer[data-peer="{leader}"].serving')


@pytest.mark.nightly
def test_live_simulation_generates_writes(simulated: Watched) -> None:
    shown = simulated.page.locator(f'.peer[data-peer="{simulated.leader()}"] .zxid')
    expect(shown).to_have_text(re.compile(r"zxid 0x1[0-9a-f]{8}"))
    before = shown.text_content()
    assert before is not None
    expect(shown).not_to_have_text(before)
