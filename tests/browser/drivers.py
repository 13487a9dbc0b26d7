"""One blocking interface to Chromium and Firefox, for the tests that run in both."""

import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import trio
from playwright.sync_api import Browser

from tests.browser.firefox import started
from tests.kit.launcher import WITHIN_S

POLL_S = 0.1
HEIGHT = 800


class Driver:
    """A browser tab. ``evaluate`` returns the value of a JavaScript expression; ``problems`` collects page errors."""

    def __init__(self, load: Callable[[str, int], None], evaluate: Callable[[str], Any], problems: list[str]) -> None:
        self._load = load
        self.evaluate = evaluate
        self.problems = problems

    def open(self, url: str, width: int = 1280) -> None:
        self._load(url, width)

    def wait_for(self, expression: str, accept: Callable[[Any], object] = bool) -> Any:
        """Wait until ``accept`` is true for the value of a JavaScript expression, and return that value."""
        deadline = time.monotonic() + WITHIN_S
        while not accept(value := self.evaluate(expression)):
            assert time.monotonic() < deadline, f"too slow: {expression} is still {value!r}"
            time.sleep(POLL_S)
        return value

    def wait_for_text(self, selector: str, accept: Callable[[str], object] = bool) -> Any:
        """Wait until ``accept`` is true for the joined text of the visible elements that match ``selector``."""
        visible = f"[...document.querySelectorAll({json.dumps(selector)})].filter((it) => it.checkVisibility())"
        return self.wait_for(f"{visible}.map((it) => it.textContent).join(' ')", accept)

    def click(self, selector: str) -> None:
        """Wait until the element exists and is enabled, then click it."""
        element = f"document.querySelector({json.dumps(selector)})"
        self.wait_for(f"{element} && !{element}.disabled && ({element}.click(), true)")

    def fill(self, selector: str, text: str) -> None:
        """Wait until the field exists, then set its value and dispatch the event that typing would."""
        field = f"document.querySelector({json.dumps(selector)})"
        typed = f"{field}.value = {json.dumps(text)}, {field}.dispatchEvent(new Event('input', {{ bubbles: true }}))"
        self.wait_for(f"{field} && ({typed}, true)")


@contextmanager
def drive_chromium(browser: Browser) -> Iterator[Driver]:
    with browser.new_page(ignore_https_errors=True) as page:

        def load(url: str, width: int) -> None:
            page.set_viewport_size({"width": width, "height": HEIGHT})
            page.goto(url)

        def evaluate(expression: str) -> Any:
            return json.loads(page.evaluate(f"Promise.resolve({expression}).then((it) => JSON.stringify(it ?? null))"))

        driver = Driver(load, evaluate, [])
        page.on("pageerror", lambda error: driver.problems.append(str(error)))
        yield driver


@contextmanager
def drive_firefox(profile: Path) -> Iterator[Driver]:
    """Run Firefox, with its Trio driver in another thread."""
    ready: Future[Any] = Future()
    finished = trio.Event()

    async def serve() -> None:
        async with started(profile) as firefox:
            ready.set_result((firefox, trio.lowlevel.current_trio_token()))
            await finished.wait()

    with ThreadPoolExecutor(1) as pool:
        served = pool.submit(trio.run, serve)
        done, _ = wait([ready, served], return_when=FIRST_COMPLETED)
        firefox, token = done.pop().result()  # This raises the error if Firefox did not start.
        try:
            yield Driver(
                lambda url, width: trio.from_thread.run(firefox.open, url, width, HEIGHT, trio_token=token),
                lambda expression: trio.from_thread.run(firefox.look, expression, trio_token=token),
                firefox.problems,
            )
        finally:
            token.run_sync_soon(finished.set)
        served.result()
