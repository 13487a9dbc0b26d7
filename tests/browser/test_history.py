"""The page's history in Chromium: election replays, all kinds of recordings, and bounded memory."""

import re
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import RunningEnsemble, Watched
from tests.kit.launcher import WITHIN_S, wait_until
from tests.kit.samples import sample
from tests.server.admin.scene import decode_whole_recording
from trioquorum.events import Elected, Established, Event, PeerStarted, StateChanged
from trioquorum.server.admin.feed import (
    AnyFrame,
    EventFrame,
    MemberInfo,
    Recorder,
    RecordingHead,
    Sample,
    Snapshot,
    convert_frame,
    encode,
)
from trioquorum.simulator.nemesis import FaultInjected

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.interop]

TOKEN = "a-secret.of_the~operator"
LEAD = ("leading", "leader", 1)
FOLLOW = ("following", "follower", 1)


def member(peer: int) -> MemberInfo:
    return MemberInfo(
        id=peer,
        role="participant",
        weight=1,
        group=None,
        quorum="memory://a",
        election="memory://a",
        client=None,
        admin=None,
    )


def served(role: str, place: str, leader: int) -> list[Event]:
    """Return the events of a peer that starts, finds ``leader`` and begins to serve."""
    return [
        PeerStarted(peer=0, last_zxid=0, accepted_epoch=0, current_epoch=0),
        StateChanged(old="starting", new="looking", reason="it starts"),
        Elected(leader=leader, round=1, voters=(1, 2), duration_ms=5),
        StateChanged(old="looking", new=role, reason="peer 1 was elected"),
        Established(role=place, leader=leader, epoch=1, zxid=1 << 32),
    ]


def simulated(path: Path, timed_events: Sequence[tuple[float, int, Event]]) -> Path:
    """Write a recording of three peers that serve after one second, followed by the events in ``timed_events``."""
    with path.open("wb") as file:
        recorder = Recorder(file, "a story", [member(peer) for peer in (1, 2, 3)])
        for peer in (1, 2, 3):
            for event in served(*(LEAD if peer == 1 else FOLLOW)):
                recorder.add(1.0, peer, event)
        for time_s, peer, event in timed_events:
            recorder.add(time_s, peer, event)
    return path


def scrub(page: Page, ms: int) -> None:
    page.evaluate(
        """(ms) => {
            const bar = document.querySelector("#scrub");
            bar.value = ms;
            bar.dispatchEvent(new Event("input"));
        }""",
        ms,
    )


def shown(opened: Watched) -> list[str]:
    """Return the roles of the three peers, once the diagram has rendered the selected time."""
    opened.page.evaluate("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")
    return [opened.role(peer) for peer in (1, 2, 3)]


@pytest.mark.nightly
def test_last_election_replays_in_slow_motion(opened: Watched) -> None:
    page = opened.page
    old = opened.leader()
    opened.order(old, "kill")
    page.wait_for_selector(f'.peer.role-leading.serving:not([data-peer="{old}"])')
    new = opened.leader()
    page.wait_for_selector(".peer.role-following.serving")
    page.click("#replay")
    expect(page.locator("#summary")).to_contain_text("In the past: ")
    page.wait_for_selector('.peer[data-role="looking"]')
    assert float(page.input_value("#speed")) <= 1  # as it was, if it took eight seconds
    expect(page.locator("#play")).to_contain_text("Play")
    expect(page.locator("#summary")).to_contain_text(f"In the past: peer {new} leads")
    page.click("#live")
    opened.order(old, "restart")
    page.wait_for_selector(f'.peer[data-peer="{old}"].serving')
    # Tests before this one had elections of their own.
    led = re.compile(rf"peer {old} in epoch \d+, then peer {new} in epoch \d+\.")
    expect(page.locator(".eras title")).to_contain_text(led)


@pytest.mark.nightly
def test_newly_opened_page_shows_past_faults(opened: Watched, running: RunningEnsemble) -> None:
    """A new page shows a past partition and pause just like a page that was open at the time."""
    page = opened.page
    old = opened.leader()
    page.click("#cut-leader")
    page.wait_for_selector(f'.peer.role-leading.serving:not([data-peer="{old}"])')
    parted_ms = page.evaluate("Date.now()")
    page.click("#heal")
    paused = next(peer for peer in (1, 2, 3) if peer not in (old, opened.leader()))
    opened.order(paused, "pause")
    page.wait_for_selector(f'.peer[data-peer="{paused}"].gone')
    paused_ms = page.evaluate("Date.now()")
    opened.order(paused, "resume")
    for peer in (1, 2, 3):
        page.wait_for_selector(f'.peer[data-peer="{peer}"].serving:not(.gone)')
    with page.context.new_page() as late:
        late.goto(running.url)
        late.wait_for_selector(".peer.role-leading.serving")
        # Either page may still have to draw the latest faults.
        blows = [each.locator(".eras .blow") for each in (page, late)]
        wait_until("both pages show the same faults", lambda: blows[0].count() == blows[1].count() > 0)
        for each in (page, late):
            scrub(each, parted_ms)
            expect(each.locator(".cut[data-cut]")).to_have_count(2)
            scrub(each, paused_ms)
            expect(each.locator(f'.peer[data-peer="{paused}"].gone')).to_have_count(1)
            expect(each.locator(".cut[data-cut]")).to_have_count(0)
    page.click("#live")


def test_simulation_recording_shows_crashes_and_partitions(opened: Watched, tmp_path: Path) -> None:
    page = opened.page
    timed_events: list[tuple[float, int, Event]] = [
        (2.0, 0, FaultInjected(fault="partition", what="2 | 1 3")),
        (3.0, 0, FaultInjected(fault="partition", what="is over")),
        (4.0, 0, FaultInjected(fault="crash", what="peer 3")),
        (5.0, 3, PeerStarted(peer=3, last_zxid=0, accepted_epoch=1, current_epoch=1)),
        (6.0, 0, FaultInjected(fault="crash_all", what="every peer")),
    ]
    opened.open_paused(simulated(tmp_path / "story.rec", timed_events))
    opened.show_end_of_recording()
    expect(page.locator("#summary")).to_contain_text("Recording: a story. no peer is reachable")
    assert shown(opened) == ["unreachable"] * 3
    scrub(page, 2500)
    assert shown(opened) == ["leading", "following", "following"]
    cuts = page.locator(".cut[data-cut]").evaluate_all("(all) => all.map((it) => it.dataset.cut)")
    assert cuts == ["1-2", "2-3"]
    expect(page.locator(".struck")).to_contain_text("partition: 2 | 1 3")
    label, first = (page.locator(it).bounding_box() for it in (".struck", '.peer[data-peer="1"] .body'))
    assert label["x"] + label["width"] <= first["x"]
    scrub(page, 3500)
    assert shown(opened) == ["leading", "following", "following"]
    expect(page.locator(".cut[data-cut]")).to_have_count(0)
    scrub(page, 4500)
    assert shown(opened) == ["leading", "following", "unreachable"]
    scrub(page, 5500)
    assert shown(opened) == ["leading", "following", "starting"]


def test_saved_recording_contains_feed_frames_in_order(opened: Watched, tmp_path: Path) -> None:
    opened.tab("charts")
    expect(opened.page.locator(".chart", has_text="Sessions").locator(".readout")).to_contain_text("3:")
    with opened.page.expect_download() as download:
        opened.page.click("#save")
    download.value.save_as(tmp_path / "live.rec")
    data = (tmp_path / "live.rec").read_bytes()
    head, recorded = decode_whole_recording(data)
    assert (head.recording, head.kind, [each.id for each in head.members]) == (1, "live", [1, 2, 3])
    frames: list[AnyFrame | None] = [convert_frame(each.frame) for each in recorded]
    kinds = [type(frame) for frame in frames]
    assert set(kinds) == {Snapshot, EventFrame, Sample}
    times = [each.frame["wall_ms"] for each in recorded]
    assert times == sorted(times)
    assert all(isinstance(ms, int) for ms in times)


HEAD = encode(RecordingHead(recording=1, kind="live", title="<b>bold</b>", members=[member(1)]))


@pytest.mark.parametrize(
    "data",
    sample(
        [
            b"",
            b"\xc1",
            encode({"recording": 2, "members": []}),
            encode({"recording": 1, "members": [None]}),
            HEAD + b"\xc1",
            HEAD + encode([1, {"frame": "event"}]),
            HEAD + encode([1, None]),
            HEAD + encode("text"),
            HEAD + encode([1, {"frame": "sample", "wall_ms": "now"}]),
            HEAD[:-3],
        ],
        long=1,
    ),
)
def test_invalid_recording_keeps_live_view(opened: Watched, tmp_path: Path, data: bytes) -> None:
    (tmp_path / "wrong.rec").write_bytes(data)
    opened.page.set_input_files("#recording", tmp_path / "wrong.rec")
    expect(opened.page.locator(".toast")).to_contain_text("That file cannot be opened")
    expect(opened.page.locator("#summary")).to_contain_text("3 of 3 peers serve")
    expect(opened.page.locator("#summary")).not_to_contain_text("Recording")


def test_recording_with_unknown_frames_is_displayed(opened: Watched, tmp_path: Path) -> None:
    strange: list[dict[str, Any]] = [
        {"frame": "event", "seq": 0, "fact": {"event": "constructor"}},
        {"frame": "event", "seq": 1, "fact": {"event": "of a later version", "what": "<img src=x>"}},
        {"frame": "event", "seq": 2, "fact": "none"},
        {"frame": "snapshot", "links": 7},
        {"frame": "of a later version"},
    ]
    frames = [encode([1, each | {"wall_ms": 1000 + at, "mono_us": 0}]) for at, each in enumerate(strange)]
    (tmp_path / "strange.rec").write_bytes(HEAD + b"".join(frames))
    page = opened.page
    opened.open_paused(tmp_path / "strange.rec")
    opened.show_end_of_recording()
    expect(page.locator("#summary")).to_contain_text("Recording: <b>bold</b>")
    opened.tab("events")
    expect(page.locator(".log tbody tr")).to_have_count(2)
    assert page.locator(".log img").count() == 0


def test_event_log_is_bounded_and_keeps_elections(modules: Page) -> None:
    found = modules.evaluate(
        """async () => {
            const { PeerLog } = await import("/model/log.js");
            const { blank, fold } = await import("/model/state.js");
            const log = new PeerLog(1);
            const event = (seq, wall_ms, fact) => ({ frame: "event", seq, wall_ms, mono_us: 0, peer: 1, fact });
            log.add(event(0, 0, { event: "state_changed", old: "starting", new: "looking", reason: "" }));
            log.add(event(1, 0, { event: "round_started", round: 1, leader: 1, zxid: 0, peer_epoch: 0 }));
            for (let at = 0; at < 60000; at++) {
                log.add(event(-1, 1000 + at, { event: "committed", zxid: at }));
                if (at % 2) log.add(event(at, 1000 + at, { event: "session_created", session: at, timeout_ms: 1 }));
                if (at % 1000 === 0) log.measure({ frame: "sample", wall_ms: 1000 + at, zxid: at });
            }
            const again = log.add(event(1, 0, { event: "round_started", round: 1, leader: 1, zxid: 0, peer_epoch: 0 }));
            log.add(event(-1, 40000, { event: "page_paused", paused: true }));
            const wrong = [];
            for (const ms of [0, 500, 39999, 40000, 47123, 61000, 40001]) {
                const state = blank(1);
                for (const frame of log.frames) if (frame.wall_ms <= ms) fold(state, frame);
                const told = log.at(ms);
                if (["zxid", "paused", "role"].some((name) => told[name] !== state[name])) wrong.push(ms);
            }
            const sorted = log.frames.every((frame, at) => !at || log.frames[at - 1].wall_ms <= frame.wall_ms);
            const [{ fact }] = log.frames;
            return { count: log.frames.length, first: fact.event, again, wrong, sorted, round: log.at(500).round };
        }"""
    )
    assert found["count"] < 45_000
    assert found["first"] == "state_changed"
    assert found["round"] == 1
    assert found["again"] is False
    assert found["wrong"] == []
    assert found["sorted"] is True


def test_past_link_state_is_derived_from_retained_events(modules: Page) -> None:
    links = modules.evaluate(
        """async () => {
            const { PeerLog } = await import("/model/log.js");
            const log = new PeerLog(1);
            const links = [{ kind: "election", peer: 2, address: "a" }];
            const learners = [];
            log.add({ frame: "snapshot", started_wall_ms: 1, wall_ms: 9000, zxid: 0, links, learners });
            const frame = (seq, wall_ms, event, peer) =>
                ({ frame: "event", seq, wall_ms, fact: { event, kind: "election", peer } });
            log.remember([frame(7, 5000, "link_down", 3), frame(8, 6000, "link_up", 2)], []);
            return [4000, 5500, 8000, 9000].map((ms) => [...log.at(ms).election].sort());
        }"""
    )
    assert links == [[3], [], [2], [2]]


def wait_listening(page: Page, port: int) -> None:
    for _ in range(int(WITHIN_S * 10)):
        try:
            socket.create_connection(("127.0.0.1", port)).close()
        except ConnectionRefusedError:
            page.wait_for_timeout(100)
        else:
            return
    raise AssertionError("too slow: the server did not start")


@pytest.fixture
def guarded(blank: Watched, tmp_path: Path) -> Iterator[str]:
    """Run a standalone server whose admin port requires a token."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    secret = tmp_path / "token"
    secret.write_text(TOKEN)
    secret.chmod(0o600)
    command = [sys.executable, "-m", "trioquorum", "serve", "--client", "tcp://127.0.0.1:0"]
    command += ["--data-dir", str(tmp_path / "data"), "--admin", f"http://127.0.0.1:{port}"]
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen([*command, "--admin-token-file", str(secret)], stderr=log, stdout=log)
    try:
        wait_listening(blank.page, port)
        yield f"http://127.0.0.1:{port}"
    finally:
        process.terminate()
        process.wait(WITHIN_S)


def test_token_is_prompted_for_and_stored_per_tab(blank: Watched, guarded: str) -> None:
    page = blank.page
    page.goto(guarded)
    page.fill("#token", "wrong")
    page.keyboard.press("Enter")
    expect(page.locator("dialog")).to_contain_text("That token was rejected")
    page.fill("#token", TOKEN)
    page.keyboard.press("Enter")
    page.wait_for_selector('.peer[data-role="standalone"]')
    page.reload()
    page.wait_for_selector('.peer[data-role="standalone"]')
    assert page.evaluate("JSON.stringify(localStorage)").find(TOKEN) < 0


CONTROLS = """
import sys, trio
from pathlib import Path
from trioquorum.server.admin.controls import Controls
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.tools.local.ensemble import PeerProcesses

nobody = PeerProcesses((), Path(), Path(), "info", print)
controls = Controls(AdminSettings(host="127.0.0.1", port=0, token=sys.argv[1]), nobody)

async def main():
    async with trio.open_nursery() as nursery:
        print(await nursery.start(controls.port.run), flush=True)

trio.run(main)
"""


def test_controls_page_rejects_wrong_token(blank: Watched) -> None:
    with subprocess.Popen([sys.executable, "-c", CONTROLS, TOKEN], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            page = blank.page
            page.goto(process.stdout.readline().strip())
            page.fill("#token", "wrong")
            page.keyboard.press("Enter")
            expect(page.locator("dialog")).to_contain_text("That token was rejected")
            page.fill("#token", TOKEN)
            page.keyboard.press("Enter")
            page.wait_for_selector("#controls h2")
            expect(page.locator("dialog")).to_have_count(0)
        finally:
            process.kill()


def test_token_is_removed_from_url(blank: Watched, guarded: str) -> None:
    page = blank.page
    page.goto(f"{guarded}/#token={TOKEN}")
    page.wait_for_selector('.peer[data-role="standalone"]')
    assert page.url == f"{guarded}/"
    expect(page.locator("dialog")).to_have_count(0)
    assert blank.problems == []


def test_event_duplicated_in_history_is_still_applied(modules: Page) -> None:
    """Events that are still queued when a history is built are in the history, and then arrive again."""
    found = modules.evaluate(
        """async () => {
            const { Model } = await import("/model/model.js");
            const model = new Model();
            const event = (seq, fact) => ({ frame: "event", seq, wall_ms: 1000 + seq, mono_us: 0, fact });
            const served = { event: "established", role: "follower", leader: 2, epoch: 2, zxid: 0, master: 2 };
            model.take(1, event(0, { event: "state_changed", old: "looking", new: "following", reason: "" }));
            model.take(1, { frame: "history", events: [event(1, served)], samples: [], complete: true, last: true });
            const before = model.state(1).serving;
            model.take(1, event(1, served));
            return [before, model.state(1).serving];
        }"""
    )
    assert found == [False, True]
