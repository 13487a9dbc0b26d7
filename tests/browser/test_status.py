"""The page's status for a degraded ensemble, and events from before the page was opened."""

import re

import pytest
from playwright.sync_api import Browser, expect

from tests.browser.conftest import RunningEnsemble, Watched
from trioquorum.client.blocking import Client

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.interop]


@pytest.mark.nightly
def test_isolated_leader_is_not_shown_as_healthy(opened: Watched) -> None:
    """A button partitions the leader; the election of its successor can then be replayed."""
    page = opened.page
    old = opened.leader()
    page.click("#cut-leader")
    expect(page.locator(f'.peer[data-peer="{old}"]')).to_have_class(re.compile(r"\balone\b"))
    news = page.locator(".matters")
    expect(news).to_contain_text(f"peer {old} still claims to lead epoch")
    expect(news).to_contain_text("It needs 2 of 3 votes and waits for peers")
    expect(news).to_contain_text(f"Side B (peer {old}) has no quorum and cannot write")
    expect(page.locator(f'.peer[data-peer="{old}"] .side')).to_have_text("side B")
    page.wait_for_selector(f'.peer.role-leading.serving:not(.gone):not([data-peer="{old}"])')
    new = opened.leader()
    expect(page.locator(".offer")).to_contain_text(f"Peer {new} was elected in")
    expect(news).to_contain_text("No leader is possible here")
    page.click(".offer .see")
    expect(page.locator("#summary")).to_contain_text("In the past")
    assert float(page.input_value("#speed")) <= 1  # as it was, if it took eight seconds
    # It ends when the quorum serves, though who is cut off goes on looking.
    expect(page.locator("#play")).to_contain_text("Play")
    expect(page.locator("#summary")).to_contain_text(f"In the past: peer {new} leads")
    page.click(".offer .back")
    page.click("#heal")
    page.wait_for_selector(f'.peer[data-peer="{old}"].serving:not(.gone)')
    expect(news).to_contain_text("No peer reports a problem")


@pytest.mark.daily
def test_onboarding_hints_work_and_can_be_dismissed(opened: Watched) -> None:
    page = opened.page
    old = opened.leader()
    page.get_by_role("button", name="Kill the leader").click()
    page.wait_for_selector(f'.peer.role-leading.serving:not([data-peer="{old}"])')
    page.get_by_role("button", name="Watch the votes").click()
    expect(page.locator("#summary")).to_contain_text("In the past")
    expect(page.locator(".view-election")).to_be_visible()
    page.get_by_role("button", name="Follow a write").click()
    expect(page.locator(".follow summary")).to_contain_text("to /traced-")
    expect(page.locator('.timeline [data-kind="committed"]')).to_have_count(2)
    page.get_by_role("button", name="Close the hints").click()
    page.reload()
    opened.leader()
    expect(page.locator(".hints")).to_have_count(0)
    page.get_by_role("button", name="Hints").click()
    expect(page.get_by_role("button", name="Follow a write")).to_be_visible()


@pytest.mark.daily
def test_following_a_write_changes_no_existing_znode(opened: Watched, running: RunningEnsemble) -> None:
    with Client(running.hosts) as client:
        paths = [client.create(path, b"mine") for path in ("/hello", "/traced-")]
        for _ in range(2):  # The second write must also spare the znode of the first.
            before = [client.get(path) for path in paths]
            opened.page.get_by_role("button", name="Follow a write").click()
            summary = opened.page.locator(".follow summary").filter(has_not_text=f"{paths[-1]} as").inner_text()
            assert [client.get(path) for path in paths] == before
            paths.append(summary.split()[2])
            client.sync("/")
            assert client.exists(paths[-1]).ephemeral_owner


@pytest.mark.daily
def test_page_shows_events_from_before_load(opened: Watched, running: RunningEnsemble, browser: Browser) -> None:
    """This includes the events of a peer that has died since."""
    old = opened.leader()
    opened.order(old, "kill")
    opened.page.wait_for_selector(f'.peer.role-leading.serving:not([data-peer="{old}"])')
    new = opened.leader()
    context = browser.new_context()
    later = Watched(context.new_page())
    later.page.goto(running.url)
    assert later.leader() == new
    expect(later.page.locator(".matters")).to_contain_text(f"peer {old} has been unreachable since")
    expect(later.page.locator(".eras title")).to_contain_text(
        re.compile(rf"peer {old} in epoch \d+, then peer {new} in")
    )
    later.tab("election")
    expect(later.page.locator(".step", has_text=f"peer {old} became unreachable")).to_be_visible()
    later.tab("charts")
    later.page.locator(".chart", has_text="Znodes").locator("canvas").focus()
    for _ in range(10):  # A fifth of a minute back: the page was not there yet.
        later.page.keyboard.press("ArrowLeft")
    expect(later.page.locator(".chart", has_text="Znodes").locator(".readout")).to_have_text(
        re.compile(r"^\d\d:\d\d:\d\d\.\d{3}  (★\d|no leader)  .*\d: \d")
    )
    context.close()
    opened.order(old, "restart")
    opened.page.wait_for_selector(f'.peer[data-peer="{old}"].serving')
