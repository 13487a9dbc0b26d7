"""Helpers that operate and inspect the web page."""

from playwright.sync_api import Page, expect

from tests.browser.conftest import Watched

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


def expect_write(page: Page, text: str) -> None:
    """Wait until the newest entry of the page's write log contains ``text``."""
    expect(page.locator(".writes li").first).to_contain_text(text)


def log_in(page: Page, secret: str) -> None:
    """Log in with ``user:password``, and wait until the page has switched to that user's session."""
    page.fill("#login", secret)
    page.keyboard.press("Enter")
    expect(page.locator(".login .user b")).to_have_text(secret.partition(":")[0])


def choose(tree: Watched, path: str) -> None:
    """Expand the ancestors of ``path`` and select the znode."""
    parts = path.strip("/").split("/")
    tree.page.click('.label[data-path="/"]')
    for depth in range(1, len(parts) + 1):
        tree.page.locator(f'.label[data-path="/{"/".join(parts[:depth])}"]').click()
    expect(tree.page.locator(".znode h2")).to_have_text(path)
