"""Headless Chromium for tests, driven through the DevTools protocol over a pipe, so that no port is opened."""

import asyncio
import base64
import contextlib
import itertools
import json
import os
import shutil
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import pytest

TIMEOUT_S: Final = 60.0  # bound for a heavily loaded machine
CHROMIUM: Final = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
needs_chromium: Final = pytest.mark.skipif(CHROMIUM is None, reason="needs chromium (apt-get install chromium)")
_FLAGS: Final = (
    "--headless", "--remote-debugging-pipe", "--no-first-run", "--disable-gpu", "--disable-dev-shm-usage",
    "--disable-background-networking", "--disable-component-update", "--disable-sync", "--hide-scrollbars",
)  # fmt: skip
# A page is "interactive" before its modules have run, and so before its buttons have handlers.
_PAGE_LOADED_SCRIPT: Final = """new Promise(loaded => document.readyState === "complete"
    ? loaded() : window.addEventListener("load", () => loaded()))"""


class Tab:
    """One browser tab. `problems` collects its errors and its Content Security Policy violations."""

    def __init__(self, reader: asyncio.StreamReader, sender: int) -> None:
        self.problems: list[str] = []
        self._reader, self._sender = reader, sender
        self._numbers = itertools.count(1)
        self._session: str | None = None

    async def call(self, method: str, **parameters: Any) -> Any:
        """Call a method of the DevTools protocol, and return its result."""
        call_id = next(self._numbers)
        call = {"id": call_id, "method": method, "params": parameters} | (
            {"sessionId": self._session} if self._session else {}
        )
        await asyncio.to_thread(os.write, self._sender, json.dumps(call).encode() + b"\0")
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                message = json.loads((await self._reader.readuntil(b"\0"))[:-1])
                if message.get("method") in {"Runtime.exceptionThrown", "Log.entryAdded"}:
                    self.problems.append(json.dumps(message["params"]))
                if message.get("id") == call_id:
                    assert "error" not in message, message
                    return message["result"]

    async def attach(self) -> None:
        target = (await self.call("Target.createTarget", url="about:blank"))["targetId"]
        self._session = (await self.call("Target.attachToTarget", targetId=target, flatten=True))["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            await self.call(f"{domain}.enable")

    async def open(self, url: str) -> None:
        self.problems.clear()
        assert "errorText" not in await self.call("Page.navigate", url=url)
        await self.evaluate(_PAGE_LOADED_SCRIPT)

    async def evaluate(self, script: str) -> Any:
        """Evaluate a JavaScript expression in the page and return its value. A Promise is awaited."""
        result = await self.call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in result, result
        return result["result"].get("value")

    async def wait_until(self, script: str) -> Any:
        """Wait until an expression is true in the page, and return it."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                while True:
                    if value := await self.evaluate(script):
                        return value
                    await asyncio.sleep(0.05)
        raise AssertionError(f"never seen: {script}\n{await self.evaluate('document.body.innerText')}\n{self.problems}")

    async def set_viewport(self, width: int, *, dark: bool = False, height: int = 900) -> None:
        """Set the window size and the colour scheme."""
        await self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self.call("Emulation.setEmulatedMedia", features=[scheme])

    async def screenshot(self, file: Path, *, full_page: bool = True) -> None:
        """Save a screenshot as PNG."""
        screenshot = await self.call("Page.captureScreenshot", captureBeyondViewport=full_page)
        await asyncio.to_thread(file.write_bytes, base64.b64decode(screenshot["data"]))


@contextlib.asynccontextmanager
async def chromium() -> AsyncIterator[Tab]:
    """Start Chromium, and on exit stop it and delete its profile."""
    assert CHROMIUM is not None
    (browser_in, command_pipe), (reply_pipe, browser_out) = os.pipe(), os.pipe()
    root = ("--no-sandbox",) if os.geteuid() == 0 else ()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        # It reads from descriptor 3 and writes to 4.
        process = await asyncio.create_subprocess_exec(
            "bash", "-c", f'exec "$@" 3<&{browser_in} 4>&{browser_out}', "-", CHROMIUM, *_FLAGS, *root,
            f"--user-data-dir={profile}",
            pass_fds=(browser_in, browser_out), stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        os.close(browser_in)
        os.close(browser_out)
        reader = asyncio.StreamReader(limit=1 << 28)
        with os.fdopen(reply_pipe, "rb") as pipe:
            await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), pipe)
            tab = Tab(reader, command_pipe)
            try:
                await tab.attach()
                yield tab
            finally:
                with contextlib.suppress(ProcessLookupError):
                    process.terminate()
                await process.wait()
                os.close(command_pipe)
