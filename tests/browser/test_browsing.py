"""The tree browser with many children, unusual names, all kinds of data, ACLs and subtree deletion."""

import json
import math
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl, make_digest_acl_credential
from playwright.sync_api import Browser, expect

from tests.browser.conftest import RunningEnsemble, Watched
from tests.kit.launcher import WITHIN_S

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.interop]

CHILDREN = 5000
LONG = "n" * 300
RTL = "\u05d0\u05d1\u05d2 \u202ecba"
MARKUP = "<b onclick=alert(1)>&amp;"
CONFIG = {"port": 5432, "hosts": ["a", "b"]}


@pytest.fixture(scope="module")
def client(running: RunningEnsemble) -> Iterator[Any]:
    """Yield a client that has created the tree for these tests."""
    client = KazooClient(hosts=running.hosts)
    client.start(WITHIN_S)
    client.create("/many", b"")
    made = [client.create_async(f"/many/child-{at:05d}", b"") for at in range(CHILDREN)]
    made += [client.create_async(f"/{name}", b"") for name in (LONG, RTL, MARKUP)]
    for each in made:
        each.get()
    yield client
    client.stop()
    client.close()


@pytest.fixture
def tree(opened: Watched, client: Any) -> Watched:
    del client
    opened.tab("tree")
    expect(opened.page.locator('.label[data-path="/many"]')).to_be_visible()
    return opened


def go(tree: Watched, path: str) -> None:
    tree.page.fill("#path", path)
    tree.page.keyboard.press("Enter")
    expect(tree.page.locator(f'.label[aria-current][data-path="{path}"]')).to_be_visible()


@pytest.mark.daily
def test_long_child_list_is_virtualized_and_scrollable(tree: Watched) -> None:
    page = tree.page
    expect(page.locator('.label[data-path="/many"] .count')).to_have_text("5,000")
    page.click('.label[data-path="/many"]')
    expect(page.locator('.label[data-path="/many/child-00000"]')).to_be_visible()
    page.focus(".znodes")
    page.keyboard.press("ArrowRight")  # Into it; then to the last row of all, and back from what is behind the branch.
    page.evaluate(f"document.querySelector('.znodes').scrollTop = {24 * CHILDREN}")
    last = page.locator(f'.label[data-path="/many/child-{CHILDREN - 1:05d}"]')
    expect(last).to_be_visible()
    expect(last).to_have_class("label leaf")
    expect(last).to_have_attribute("aria-posinset", str(CHILDREN))
    assert page.locator(".znodes .label").count() < 100, "only what can be seen is in the page"


@pytest.mark.daily
def test_path_autocomplete_and_search(tree: Watched) -> None:
    page = tree.page
    page.fill("#path", "/many/child-0012")
    offered = page.locator("#paths option")
    expect(offered).to_have_count(10)
    expect(offered.first).to_have_attribute("value", "/many/child-00120")
    go(tree, "/many/child-04321")
    expect(page.locator(".znode h2")).to_have_text("/many/child-04321")
    page.fill("#find", "CHILD-0432")
    page.keyboard.press("Enter")
    expect(page.locator(".found li")).to_have_count(10)
    page.locator(".found button").first.click()
    expect(page.locator(".znode h2")).to_have_text("/many/child-04320")
    go_nowhere = "/many/nobody"
    page.fill("#path", go_nowhere)
    page.keyboard.press("Enter")
    expect(page.locator(".znode .problem")).to_contain_text("never existed")


@pytest.mark.daily
@pytest.mark.parametrize(
    ("name", "seen"),
    [(LONG, LONG), pytest.param(MARKUP, MARKUP, marks=pytest.mark.nightly), (RTL, RTL.replace("\u202e", "⟨202e⟩"))],
)
def test_unusual_names_fit_on_one_line(tree: Watched, name: str, seen: str) -> None:
    label = tree.page.locator(".znodes .label", has=tree.page.locator(".name", has_text=seen))
    label.click()
    expect(tree.page.locator(".znode h2")).to_have_text(f"/{seen}")
    expect(label).to_have_attribute("aria-current", re.compile(".*"))
    # One script finds and measures the row, because the tree replaces its rows whenever it is redrawn.
    box, container = tree.page.evaluate(
        "selectors => selectors.map(it => document.querySelector(it).getBoundingClientRect().toJSON())",
        [".znodes .label[aria-current]", ".znodes"],
    )
    assert box["height"] == 24
    assert box["width"] <= container["width"]


SHOWN_NAMES = """parent => [...document.querySelectorAll(`.label[data-path^="${parent}/"] .name`)].map((name) => {
    const texts = document.createTreeWalker(name, NodeFilter.SHOW_TEXT);
    const range = document.createRange();
    let shown = "";
    for (let text; (text = texts.nextNode()); ) {
        const box = text.parentElement;
        const isCut = box.scrollWidth > box.clientWidth;
        const right = Math.min(...[box, name].map((it) => it.getBoundingClientRect().right));
        for (let at = 0; at < text.length; at++) {
            range.setStart(text, at);
            range.setEnd(text, at + 1);
            const letter = range.getBoundingClientRect();
            if (letter.right + (isCut ? letter.width : 0) <= right + 0.5) shown += text.data[at];
        }
        if (isCut) shown += "…";
    }
    return shown;
})"""
"""Returns the characters of each child's name that are neither clipped nor replaced by an ellipsis."""


@pytest.mark.daily
def test_long_similar_names_look_different(tree: Watched, client: Any) -> None:
    names = [f"{LONG}-{number:010d}" for number in (8, 9, 18, 19, 20)]
    names += [f"{'m' * 100}{word}{'m' * 100}" for word in ("eu", "us")]
    names += [f"{letter}{'z' * 200}" for letter in "ab"]
    names += [f"service-orders-{word}-{'x' * 60}-{number}" for word in ("eu", "us") for number in (1, 2)]
    for name in names:
        client.create(f"/similar/{name}", ephemeral=True, makepath=True)
    go(tree, "/similar")
    expect(tree.page.locator('.label[data-path^="/similar/"] abbr')).to_have_count(len(names))
    shown = tree.page.evaluate(SHOWN_NAMES, "/similar")
    assert all("…" in it for it in shown), shown
    assert len(set(shown)) == len(names), shown
    assert [it.rpartition("…")[2] for it in shown if it.startswith("n")] == ["8", "9", "18", "19", "20"]


@pytest.mark.daily
def test_editor_supports_json_text_and_binary(tree: Watched, client: Any) -> None:
    page = tree.page
    client.create("/data", json.dumps(CONFIG).encode())
    go(tree, "/data")
    expect(page.locator(".data")).to_have_value(json.dumps(CONFIG))
    expect(page.locator(".data-json")).to_have_text(json.dumps(CONFIG, indent=2), use_inner_text=True)
    page.fill(".data-hex", "00 ff 4")
    expect(page.locator(".data-hex")).to_have_attribute("aria-invalid", "true")
    expect(page.locator(".znode button.main")).to_be_disabled()
    page.fill(".data-hex", "00 ff 41")
    expect(page.locator(".data")).to_have_js_property("readOnly", True)
    page.click(".znode button.main")
    expect(page.locator(".stat")).to_contain_text("3 B")
    client.sync("/data")
    assert client.get("/data")[0] == b"\x00\xffA"
    page.locator(".upload").set_input_files({"name": "new", "mimeType": "text/plain", "buffer": "größer\r\n".encode()})
    page.click(".znode button.main")
    expect(page.locator(".stat")).to_contain_text("10 B")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download").click()
    assert download.value.path().read_bytes() == client.get("/data")[0] == "größer\r\n".encode()
    client.delete("/data")


@pytest.mark.daily
def test_unsaved_edit_survives_concurrent_write(tree: Watched, client: Any) -> None:
    page = tree.page
    client.create("/shared", b"one")
    go(tree, "/shared")
    page.locator(".znode").get_by_role("button", name="Watch").click()
    expect(page.locator(".znode").get_by_role("button", name="Watched")).to_be_visible()
    page.fill(".data", "mine")
    client.set("/shared", b"theirs")
    expect(page.locator(".znode .problem")).to_contain_text("Another client has changed this")
    expect(page.locator(".data")).to_have_value("mine")
    go(tree, "/many")
    go(tree, "/shared")
    expect(page.locator(".data")).to_have_value("mine")
    page.get_by_role("button", name="Save mine over it").click()
    expect(page.locator(".znode .problem")).to_be_hidden()
    assert client.get("/shared")[0] == b"mine"
    client.delete("/shared")


@pytest.mark.daily
def test_acl_editor_saves_new_entry(tree: Watched, client: Any) -> None:
    page = tree.page
    client.create("/guarded", b"")
    go(tree, "/guarded")
    page.click("#znode-acl")
    page.get_by_label("Add an entry").click()
    row = page.locator(".acl tbody tr").last
    row.get_by_label("Scheme").select_option("digest")
    row.get_by_label("Id").fill("ann:secret")
    page.click("#save-acl")
    expect(page.locator(".acl-summary")).to_contain_text("digest:ann:")
    entries, _ = client.get_acls("/guarded")
    assert entries[1] == make_acl("digest", make_digest_acl_credential("ann", "secret"), read=True)
    client.delete("/guarded")


@pytest.mark.daily
def test_recursive_delete_asks_for_confirmation_with_count(tree: Watched, client: Any) -> None:
    page = tree.page
    for path in ("/old/a/b", "/old/a/c", "/old/d"):
        client.ensure_path(path)
    go(tree, "/old")
    page.get_by_role("button", name="Delete…").click()
    expect(page.locator("dialog")).to_contain_text("This also deletes the 4 znodes below it")
    page.keyboard.press("Enter")  # What is chosen at first is to keep it.
    expect(page.locator("dialog")).to_have_count(0)
    assert client.exists("/old/a/b")
    page.get_by_role("button", name="Delete…").click()
    page.get_by_role("button", name="Delete 5 znodes").click()
    expect(page.locator(".znode")).to_contain_text("/old is deleted")
    client.sync("/")
    assert client.exists("/old") is None


LONGEST_MS = 100
"""Twice the target of 50 ms, to allow for a busy machine."""


@pytest.mark.daily
def test_large_data_does_not_block_main_thread(tree: Watched, client: Any, browser: Browser) -> None:
    """Measures the main thread's CPU time, best of three, because other programs may delay it."""
    page = tree.page
    client.create("/large", b"[" + b",".join([b'{"words": "and numbers", "of": [1, 2, 3]}'] * 20_000) + b"]")

    def scroll() -> None:
        for part in range(10):
            page.evaluate(f"document.querySelector('.znodes').scrollTop = {part * 9000}")
            page.wait_for_timeout(30)

    def chart() -> None:
        tree.tab("charts")
        page.wait_for_timeout(300)
        tree.tab("tree")

    acts = {
        "a large value": lambda: go(tree, "/large"),
        "many children": lambda: go(tree, "/many/child-00001"),
        "scrolling": scroll,
        "charts": chart,
    }
    longest: dict[str, float] = {}
    for _ in range(3):
        for name, act in acts.items():
            if longest.get(name, LONGEST_MS) >= LONGEST_MS:
                longest[name] = min(longest.get(name, math.inf), longest_ms(browser, tree, act))
    client.delete("/large")
    assert {name: ms for name, ms in longest.items() if ms >= LONGEST_MS} == {}, "too slow"


def longest_ms(browser: Browser, tree: Watched, act: Callable[[], object]) -> float:
    """Return the duration of the longest task on the page's main thread during ``act``."""
    browser.start_tracing(page=tree.page, categories=["toplevel"])
    act()
    tree.page.wait_for_timeout(300)
    events = json.loads(browser.stop_tracing())["traceEvents"]
    mains = {(it["pid"], it["tid"]) for it in events if it.get("args", {}).get("name") == "CrRendererMain"}
    turns = [it.get("tdur", 0) for it in events if "RunTask" in it["name"] and (it["pid"], it["tid"]) in mains]
    assert turns, "the browser tells of no turns"
    return max(turns) / 1000
