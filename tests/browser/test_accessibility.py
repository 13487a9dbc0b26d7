"""Accessibility: WCAG AA contrast in both themes, and touch targets of at least 24 pixels."""

import pytest
from playwright.sync_api import Browser, expect

from tests.browser.conftest import RunningEnsemble, Watched
from tests.browser.kit import FAINT
from tests.kit.samples import sample

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

TABS = ("election", "charts", "tree/zookeeper/config", "clients", "top", "tasks", "events")
PHONE = {"width": 390, "height": 844}


SMALL = """() => [...document.querySelectorAll("button, select, summary, input, a[href], [role=treeitem]")]
    .filter((it) => it.checkVisibility({ visibilityProperty: true }) && !it.closest(".skip, .sr"))
    .filter((it) => it.type !== "range")
    .map((it) => [it, it.getBoundingClientRect()])
    .filter(([, { width, height }]) => width > 0 && (width < 23.9 || height < 23.9))
    .map(([it, { width, height }]) => `${it.outerHTML.slice(0, 90)} ${width.toFixed()} x ${height.toFixed()}`)"""


@pytest.mark.daily
@pytest.mark.parametrize("theme", sample(["light", "dark"], long=["dark"]))
def test_text_contrast_meets_wcag_aa(opened: Watched, theme: str) -> None:
    page = opened.page
    page.emulate_media(color_scheme=theme)  # type: ignore[arg-type]
    for tab in TABS:
        page.goto(f"{page.url.partition('#')[0]}#{tab}")
        expect(page.locator(f".view-{tab.partition('/')[0]}")).to_be_visible()
        page.wait_for_timeout(500)
        assert page.evaluate(FAINT) == [], tab


@pytest.mark.daily
def test_phone_layout_has_top_tabs_and_large_touch_targets(browser: Browser, running: RunningEnsemble) -> None:
    context = browser.new_context(viewport=PHONE, has_touch=True, is_mobile=True)  # type: ignore[arg-type]
    page = context.new_page()
    page.goto(running.url)
    page.wait_for_selector(".peer.role-leading.serving")
    expect(page.locator("#panel")).to_be_hidden()
    for tab in ("ensemble", *TABS):
        page.goto(f"{running.url}#{tab}")
        expect(page.locator(f"#tab-{tab.partition('/')[0]}")).to_have_attribute("aria-selected", "true")
        tabs = page.locator("#tabs").bounding_box()
        assert tabs is not None
        assert tabs["y"] < 100
        expect(page.locator("#stage")).to_be_visible(visible=tab == "ensemble")
        page.wait_for_timeout(300)
        assert page.evaluate(SMALL) == [], tab
    cut = "[...document.querySelectorAll('#tabs button')].filter((it) => it.scrollWidth > it.clientWidth)"
    assert page.evaluate(f"{cut}.map((it) => it.textContent)") == []
    context.close()
