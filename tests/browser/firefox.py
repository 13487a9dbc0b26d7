"""A driver for a real Firefox over WebDriver BiDi (JSON over a WebSocket)."""

import base64
import json
import re
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio
from trio_websocket import WebSocketConnection, open_websocket_url

from tests.kit.launcher import WITHIN_S

FIREFOX = shutil.which("firefox-esr") or shutil.which("firefox")

MESSAGE_BYTES_MAX = 32 << 20


class Firefox:
    """One browser tab. ``problems`` collects the errors of its pages."""

    def __init__(self, connection: WebSocketConnection) -> None:
        self.problems: list[str] = []
        self._connection = connection
        self._number = 0
        self._tab = ""

    async def begin(self) -> None:
        """Start a WebDriver session and attach to the first tab."""
        await self.ask("session.new", capabilities={"alwaysMatch": {"acceptInsecureCerts": True}})
        await self.ask("session.subscribe", events=["log.entryAdded"])
        self._tab = (await self.ask("browsingContext.getTree"))["contexts"][0]["context"]

    async def ask(self, method: str, **params: object) -> Any:
        """Send a command and return its result. Events received meanwhile are only checked for errors."""
        self._number += 1
        await self._connection.send_message(json.dumps({"id": self._number, "method": method, "params": params}))
        with trio.fail_after(WITHIN_S):
            while True:
                said = json.loads(await self._connection.get_message())
                if said.get("method") == "log.entryAdded":
                    self._read(said["params"])
                if said.get("id") == self._number:
                    assert said["type"] == "success", said
                    return said["result"]

    def _read(self, entry: dict[str, Any]) -> None:
        # That a peer is down is an error to the browser, which the page shows.
        if entry["type"] == "javascript" and not re.search(r"wss?://|/live\b.*did not succeed", entry["text"]):
            self.problems.append(entry["text"])

    async def open(self, url: str, width: int = 1280, height: int = 800) -> None:
        await self.ask("browsingContext.setViewport", context=self._tab, viewport={"width": width, "height": height})
        await self.ask("browsingContext.navigate", context=self._tab, url=url, wait="complete")

    async def look(self, expression: str) -> Any:
        """Evaluate a JavaScript expression and return its value, converted through JSON."""
        whole = f"Promise.resolve({expression}).then((found) => JSON.stringify(found ?? null))"
        target = {"context": self._tab}
        found = await self.ask("script.evaluate", expression=whole, target=target, awaitPromise=True)
        assert found["type"] == "success", found
        return json.loads(found["result"]["value"])

    async def until(self, expression: str) -> Any:
        """Wait until a JavaScript expression is truthy, and return its value."""
        with trio.fail_after(WITHIN_S):
            while not (found := await self.look(expression)):
                await trio.sleep(0.1)
            return found

    async def click(self, selector: str) -> None:
        """Wait until the element exists and is enabled, then click it."""
        place = f"document.querySelector({json.dumps(selector)})"
        await self.until(f"{place} && !{place}.disabled && ({place}.click(), true)")

    async def fill(self, selector: str, text: str) -> None:
        """Set a field's value and dispatch the event that typing would."""
        place = f"document.querySelector({json.dumps(selector)})"
        put = f"{place}.value = {json.dumps(text)}, {place}.dispatchEvent(new Event('input', {{ bubbles: true }}))"
        await self.until(f"{place} && ({put}, true)")

    async def photograph(self, file: Path) -> None:
        """Save a screenshot of the viewport to ``file``."""
        taken = await self.ask("browsingContext.captureScreenshot", context=self._tab)
        await trio.Path(file).write_bytes(base64.b64decode(taken["data"]))


@asynccontextmanager
async def started(profile: Path) -> AsyncIterator[Firefox]:
    """Run a headless Firefox with a new profile in the directory ``profile``."""
    assert FIREFOX is not None
    command = [FIREFOX, "--headless", "--no-remote", "--remote-debugging-port", "0", "--profile", str(profile)]
    log = profile / "log"
    with log.open("wb") as said:
        process = await trio.lowlevel.open_process([*command, "about:blank"], stdout=said, stderr=subprocess.STDOUT)
    try:
        with trio.fail_after(WITHIN_S):
            while not (address := re.search(r"listening on (ws://\S+)", log.read_text(errors="replace"))):
                await trio.sleep(0.1)
        async with open_websocket_url(f"{address[1]}/session", max_message_size=MESSAGE_BYTES_MAX) as connection:
            firefox = Firefox(connection)
            await firefox.begin()
            yield firefox
    finally:
        process.terminate()
        with trio.CancelScope(shield=True):
            await process.wait()
