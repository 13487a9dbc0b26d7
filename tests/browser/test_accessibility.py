"""Accessibility: WCAG AA contrast in both themes, and touch targets of at least 24 pixels."""

import pytest
from playwright.sync_api import Browser, expect

from tests.browser.conftest import RunningEnsemble, Watched
from tests.kit.samples import sample

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

TABS = ("election", "charts", "tree/zookeeper/config", "clients", "top", "tasks", "events")
PHONE = {"width": 390, "height": 844}

FAINT = """() => {
    const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
    const rgb = (colour, under) => {
        canvas.fillStyle = under;
        canvas.fillRect(0, 0, 1, 1);
        canvas.fillStyle = colour;
        canvas.fillRect(0, 0, 1, 1);
        return `rgb(${[...canvas.getImageData(0, 0, 1, 1).data].slice(0, 3)})`;
    };
    const light = (colour) => {
        const linear = (it) => it <= .04045 ? it / 12.92 : ((it + .055) / 1.055) ** 2.4;
        const parts = colour.match(/\\d+/g).map((it) => linear(it / 255));
        return .2126 * parts[0] + .7152 * parts[1] + .0722 * parts[2];
    };
    const below = (element) => {
        if (!element) return "rgb(255,255,255)";
        const under = below(element.parentElement);
        if (!element.namespaceURI.endsWith("svg")) return rgb(getComputedStyle(element).backgroundColor, under);
        const { x, y, width, height } = element.getBoundingClientRect();
        const holds = (it) => {
            const room = it.getBoundingClientRect();
            const [left, top] = [x + width / 2 - room.x, y + height / 2 - room.y];
            return left > 0 && top > 0 && left < room.width && top < room.height;
        };
        const isBehind = (it) => ["rect", "circle"].includes(it.localName) && holds(it);
        let shape = element.previousElementSibling; // SVG paints in order
        while (shape && !isBehind(shape)) shape = shape.previousElementSibling;
        return shape && getComputedStyle(shape).fill !== "none" ? rgb(getComputedStyle(shape).fill, under) : under;
    };
    const found = [];
    const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    while (walker.nextNode()) {
        const { parentElement: element, textContent } = walker.currentNode;
        const seen = textContent.trim() && element.checkVisibility({ visibilityProperty: true });
        const off = element.closest(":disabled, [inert], [aria-hidden], .sr, .skip, script, noscript, .later");
        if (!seen || off || element.getBoundingClientRect().width < 2) continue;
        const style = getComputedStyle(element);
        const under = below(element);
        const over = rgb(element.namespaceURI.endsWith("svg") ? style.fill : style.color, under);
        const [low, high] = [light(under), light(over)].sort((a, b) => a - b);
        const contrast = (high + .05) / (low + .05);
        const told = `${textContent.trim().slice(0, 30)}: ${contrast.toFixed(2)}, ${over} on ${under}`;
        if (contrast < 4.5) found.push(told);
    }
    return [...new Set(found)];
}"""

SMALL = """() => [...document.querySelectorAll("button, select, summary, input, a[href], [role=treeitem]")]
    .filter((it) => it.checkVisibility({ visibilityProperty: true }) && !it.closest(".skip, .sr"))
    .filter((it) => it.type !== "range")
    .map((it) => [it, it.getBoundingClientRect()])
    .filter(([, { width, height }]) => width > 0 && (width < 23.9 || height < 23.9))
    .map(([it, { width, height }]) => `${it.outerHTML.slice(0, 90)} ${width.toFixed()} x ${height.toFixed()}`)"""


@pytest.mark.parametrize("theme", sample(["light", "dark"], long=["dark"]))
def test_text_contrast_meets_wcag_aa(opened: Watched, theme: str) -> None:
    page = opened.page
    page.emulate_media(color_scheme=theme)  # type: ignore[arg-type]
    for tab in TABS:
        page.goto(f"{page.url.partition('#')[0]}#{tab}")
        expect(page.locator(f".view-{tab.partition('/')[0]}")).to_be_visible()
        page.wait_for_timeout(500)
        assert page.evaluate(FAINT) == [], tab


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
