"""The page's statements stay true when faults follow one another, and when it cannot follow a write."""

import re
from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from tests.browser.conftest import RunningEnsemble
from tests.browser.kit import expect_write
from trioquorum.client.blocking import Client
from trioquorum.server.admin.settings import AdminLimits
from trioquorum.tools.local.ensemble import are_ports_free
from trioquorum.tools.monitor.explaining import SAME_ELECTION_MS

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

TRACE = """async (count) => {
    const { encode } = await import("./net/msgpack.js");
    const { peers } = await (await fetch("peers.json")).json();
    window.others = peers.flatMap(({ admin }) => Array.from({ length: count }, () => {
        const socket = new WebSocket(`${admin.replace("http", "ws")}/feed`, "trioquorum.feed");
        socket.onopen = () => socket.send(encode({ ask: "trace", on: true }));
        return socket;
    }));
    await Promise.all(others.map((socket) => new Promise((done) => { socket.onmessage = done; })));
}"""
"""Opens as many tracing connections to each peer as other pages would."""


def next_leader(page, old):
    found = page.wait_for_selector(f'.peer.role-leading.serving:not(.gone):not([data-peer="{old}"])')
    return int(found.get_attribute("data-peer"))


def test_election_tab_turns_from_a_rejoin_to_the_next_election(opened):
    page, first = opened.page, opened.leader()
    opened.order(first, "kill")
    second = next_leader(page, first)
    page.wait_for_timeout(SAME_ELECTION_MS + 500)  # An earlier rejoin would be part of that election.
    opened.order(first, "restart")
    expect(page.locator("#which option").first).to_contain_text(f"peer {first} joined")
    expect(page.locator("#health")).to_have_attribute("data-level", "healthy")
    page.get_by_role("button", name="Newer election").click()
    expect(page.locator("#which option:checked")).to_contain_text("joined")
    opened.order(second, "kill")
    expect(page.locator(".election-summary")).to_contain_text(f"peer {next_leader(page, second)} was elected")
    expect(page.locator("#which option").first).to_have_js_property("selected", True)


@pytest.mark.daily
def test_partition_without_a_quorum_is_described_alike_everywhere(opened):
    page, leader = opened.page, opened.leader()
    page.click("#cut-leader")
    expect(page.locator(f'#controls tr[data-peer="{leader}"]').get_by_label("B", exact=True)).to_be_checked()
    opened.order(leader % 3 + 1, "kill")
    expect(page.locator("#health")).to_contain_text("no side has a quorum")
    expect(page.locator(".matter.parted")).to_contain_text(re.compile(r"A .* has no quorum.* B .* has no quorum"))
    page.click("#heal")
    expect(page.locator('#controls .sides input[value="0"]:checked')).to_have_count(3)


@pytest.mark.daily
def test_untraced_write_is_not_reported_as_missing(blank, running):
    blank.open_ensemble(running.url)
    blank.page.goto(f"{running.url}/peers.json")
    blank.page.evaluate(TRACE, AdminLimits().tracing_pages_max)
    page = blank.page.context.new_page()
    page.goto(running.url)
    page.get_by_role("button", name="Follow a write").click()
    expect(page.locator(".follow summary")).to_contain_text("Too many pages are open to trace it on peers 1, 2")


@pytest.mark.nightly
def test_write_without_a_quorum_is_refused_and_never_happens(opened, running):
    page = opened.page
    for peer in (1, 2):
        opened.order(peer, "kill")
    expect(page.locator("#health")).to_have_attribute("data-level", "down")
    for _ in range(3):
        page.get_by_role("button", name="Follow a write").click()
    expect_write(page, "Waiting for a peer with a quorum")
    expect_write(page, "Not saved")
    opened.reset_faults()
    expect(page.locator('.label[data-path="/zookeeper"]')).to_be_visible()
    with Client(running.hosts) as client:
        client.sync("/")
        assert not [name for name in client.get_children("/") if name.startswith("traced-")]
    expect(page.locator(".writes li")).to_have_count(1)


@pytest.mark.nightly
def test_session_recovers_when_the_ensemble_restarts_without_its_data(blank, tmp_path):
    page = blank.page
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    ports = "--base-port", str(next(port for port in range(12_000, 13_000, 10) if are_ports_free(3, port)))
    with ExitStack() as stack:
        first = stack.enter_context(RunningEnsemble(tmp_path / "first", *ports))
        blank.open_ensemble(first.url)
        for number in range(1, 6):
            page.get_by_role("button", name="Follow a write").click()
            expect(page.locator('.writes [data-state="saved"]')).to_have_count(number)
        session = page.locator(".at-session").inner_text().split()[1]
        stack.close()
        stack.enter_context(RunningEnsemble(tmp_path / "second", *ports))
        expect(page.locator(".at-session")).to_contain_text(re.compile(f"session (?!{session})"))
        page.get_by_role("button", name="Follow a write").click()
        expect(page.locator('.writes [data-state="saved"]')).to_have_count(6)
