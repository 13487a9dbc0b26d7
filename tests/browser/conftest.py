"""Fixtures that open the web page of a real three-process ensemble in Chromium."""

import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Self
from urllib.parse import urljoin, urlsplit

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page, Route, ViewportSize, expect, sync_playwright

from tests.browser.drivers import Driver, drive_chromium, drive_firefox
from tests.browser.firefox import FIREFOX
from tests.kit.children import child_commands
from tests.kit.launcher import WITHIN_S

WITHIN_MS = 1000 * WITHIN_S
"""Timeout for an element to appear on the page."""

expect.set_options(timeout=WITHIN_MS)

VIEWPORT: ViewportSize = {"width": 1280, "height": 800}

STATIC = Path(__file__).parents[2] / "trioquorum/server/admin/static"

CHROMIUM = shutil.which("chromium-headless-shell") or shutil.which("chromium") or shutil.which("chromium-browser")
"""The headless shell is preferred, because the tests then take a third less CPU time."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip the browser tests if Chromium is not installed."""
    if CHROMIUM is None:
        for item in items:
            if Path(__file__).parent in item.path.parents:
                item.add_marker(pytest.mark.skip(reason="there is no chromium on the PATH"))


class Started:
    """A running command that hosts three peers. ``url`` is the page with the controls; ``hosts`` is for clients."""

    def __init__(self, folder: Path, *words: str) -> None:
        self.folder = folder
        command = [sys.executable, "-m", "trioquorum", *words, "--peers", "3"]
        command += [] if "--base-port" in words else ["--base-port", "0"]
        self._log = (folder / "log").open("wb+")
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=self._log, text=True)
        self.hosts, self.url = self._read()

    def _read(self) -> tuple[str, str]:
        assert self._process.stdout is not None
        output = ""
        for line in self._process.stdout:
            output += line
            if page := re.search(r"page +(http://\S+)", line):
                hosts = re.search(r"connect to (\S+)", output)
                assert hosts is not None
                return hosts[1], page[1]
        raise AssertionError(f"the ensemble did not start: {output}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        assert self._process.stdout is not None
        self._process.send_signal(signal.SIGTERM)
        self._process.wait(WITHIN_S)
        self._process.stdout.close()
        self._log.close()


class RunningEnsemble(Started):
    """A running ``trioquorum ensemble`` command."""

    def __init__(self, folder: Path, *options: str) -> None:
        super().__init__(folder, "ensemble", "--data-dir", str(folder / "data"), *options)

    @property
    def peers_file(self) -> Path:
        return self.folder / "data" / "peers.toml"

    def process_of(self, peer: int) -> int:
        """Return the pid of a running peer, found by its command line among the ensemble's child processes."""
        for pid, words in child_commands(self._process.pid).items():
            if "--id" in words and words[words.index("--id") + 1] == str(peer):
                return pid
        raise AssertionError(f"peer {peer} does not run")


class Watched:
    """A browser page that records its errors and warnings in ``problems``."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.problems: list[str] = []
        page.set_default_timeout(WITHIN_MS)
        page.on("pageerror", lambda error: self.problems.append(f"error: {error}"))
        page.on("console", self._said)

    def _said(self, message: ConsoleMessage) -> None:
        # A peer that is down refuses connections; Chromium says so, and the page shows it. What has no address is what
        # Playwright puts between page and peers, which passes on to a connection that has just ended.
        expected = "WebSocket connection to" in message.text or not message.location["url"]
        if message.type in ("error", "warning") and not expected:
            self.problems.append(f"{message.type}: {message.text} at {message.location}")

    def record_requests(self) -> list[str]:
        """Return a list that receives the URL of each later request."""
        urls: list[str] = []
        self.page.on("request", lambda request: urls.append(request.url))
        return urls

    def open_ensemble(self, url: str) -> None:
        """Load the page of a three-peer ensemble, and wait until all peers serve."""
        self.page.goto(url)
        self.reset_faults()
        self.leader()
        for peer in (1, 2, 3):
            self.page.wait_for_selector(f'.peer[data-peer="{peer}"].serving')

    def role(self, peer: int) -> str:
        """Return the role that the diagram shows for ``peer``."""
        return self.page.locator(f'.peer[data-peer="{peer}"]').get_attribute("data-role") or ""

    def wait_role(self, peer: int, role: str) -> None:
        self.page.wait_for_selector(f'.peer[data-peer="{peer}"][data-role="{role}"]')

    def leader(self) -> int:
        """Wait until the diagram shows a serving leader, and return its id."""
        found = self.page.wait_for_selector(".peer.role-leading.serving:not(.gone)")
        assert found is not None
        return int(found.get_attribute("data-peer") or 0)

    def show_ensemble(self) -> None:
        """Expand the diagram and the controls, which the Tree tab collapses by default."""
        if self.page.locator("body.folded #fold").is_visible():
            self.page.click("#fold")

    def order(self, peer: int, what: str) -> None:
        """Click the control button ``what`` for ``peer``."""
        self.show_ensemble()
        self.page.click(f'#controls tr[data-peer="{peer}"] button[data-do="{what}"]')

    def reset_faults(self) -> None:
        """Remove the faults that an earlier, failed test left behind."""
        self.page.wait_for_selector("#controls tr[data-peer]")
        self.page.evaluate(
            "document.querySelectorAll('#heal:enabled, [data-do=resume]:enabled').forEach((it) => it.click());"
            "document.querySelectorAll('#controls tr[data-peer]').forEach((row) => {"
            "  if (/ended|killed/.test(row.textContent)) row.querySelector('[data-do=restart]').click(); });"
        )

    def tab(self, name: str) -> None:
        """Select a tab, and wait until the page has switched to it."""
        self.page.click(f"#tab-{name}")
        expect(self.page.locator(f"#tab-{name}")).to_have_attribute("aria-selected", "true")

    def open_paused(self, recording: Path) -> None:
        """Open a recording as a user who prefers reduced motion, for whom it does not start playing."""
        self.page.emulate_media(reduced_motion="reduce")
        self.page.set_input_files("#recording", recording)

    def show_end_of_recording(self) -> None:
        """Wait until a recording has opened, check that its start is shown, and move the time slider to its end."""
        expect(self.page.locator("#summary")).to_contain_text("Recording")
        slider = self.page.locator("#scrub")
        assert slider.input_value() == slider.get_attribute("min")
        slider.press("End")


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningEnsemble]:
    """An ensemble shared by a module. A test that injects a fault also removes it."""
    with RunningEnsemble(tmp_path_factory.mktemp("browser")) as started:
        yield started


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM)
        yield browser
        browser.close()


@pytest.fixture(scope="module", params=["chromium", pytest.param("firefox", marks=pytest.mark.nightly)])
def each_browser(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Driver]:
    """Yield a tab of Chromium, and for a second run of the test one of Firefox."""
    if request.param == "chromium":
        launch = drive_chromium(request.getfixturevalue("browser"))
    elif FIREFOX is None:
        pytest.skip("there is no firefox on the PATH")
    else:
        launch = drive_firefox(tmp_path_factory.mktemp("firefox"))
    with launch as driver:
        yield driver


@pytest.fixture
def blank(browser: Browser) -> Iterator[Watched]:
    """Yield an empty page in a new browser context."""
    context = browser.new_context(viewport=VIEWPORT, accept_downloads=True)
    yield Watched(context.new_page())
    context.close()


@pytest.fixture(scope="module")
def shared_tab(browser: Browser) -> Iterator[Watched]:
    """Yield the tab of ``opened``. A module's tests share it, because a new tab must compile all scripts again."""
    with browser.new_context(viewport=VIEWPORT, accept_downloads=True) as context:
        yield Watched(context.new_page())


@pytest.fixture
def opened(shared_tab: Watched, running: RunningEnsemble) -> Iterator[Watched]:
    """Yield the freshly loaded page of a serving ensemble, and check at teardown that it recorded no problems.

    The tab's size, media features and storage are reset for each test. A test that installs a clock, a route or a
    lasting event handler must use ``blank`` instead.
    """
    page = shared_tab.page
    page.set_viewport_size(VIEWPORT)
    page.emulate_media(color_scheme="light", reduced_motion="no-preference")
    shared_tab.problems.clear()
    try:
        shared_tab.open_ensemble(running.url)
        yield shared_tab
        assert shared_tab.problems == []
    finally:
        page.goto(urljoin(running.url, "/icon.svg"))  # This closes the page's connections, but keeps its origin.
        page.evaluate("localStorage.clear(); sessionStorage.clear()")


@pytest.fixture(scope="module")
def serverless(browser: Browser) -> Iterator[Page]:
    """Yield a tab that loads files from disk. A module's tests share it, because each new tab starts a process."""

    def file(route: Route) -> None:
        path = urlsplit(route.request.url).path
        if path == "/":
            route.fulfill(body="<!doctype html><title>modules</title>", content_type="text/html")
        else:
            route.fulfill(path=STATIC / path.removeprefix("/"), content_type="text/javascript")

    with browser.new_page() as page:
        page.route("**/*", file)
        yield page


@pytest.fixture
def modules(serverless: Page) -> Page:
    """Return a freshly loaded page that can import the web page's JavaScript modules without a server."""
    serverless.goto("http://modules.test/")
    return serverless
