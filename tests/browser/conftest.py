"""Headless Chromium, driven over its DevTools protocol with what the project has anyway.

`make nightly PART=browser` needs Debian's chromium and, for the accessibility checker, npm's
axe-core below .make/browser; a test whose tool is missing is skipped and says so. `make nightly
PART=firefox` runs the chat's tests in Firefox instead.
"""

import base64
import json
import os
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from .firefox import Firefox
from .remote import Remote, Tab

ROOT = Path(__file__).resolve().parents[2]
AXE = ROOT / ".make" / "browser" / "node_modules" / "axe-core" / "axe.min.js"
SHOTS = Path(os.environ.get("LUXRELAY_SCREENSHOTS", ""))
"""Where pictures go; nowhere unless it is set."""


class Page(Tab):
    """One tab of Chromium."""

    def __init__(self, port: str, target_id: str) -> None:
        """Attach to it."""
        self.errors: list[str] = []
        """Errors that the page's scripts wrote or threw."""
        self.network_errors: list[str] = []
        """Errors of loading, which a node that is down causes."""
        self.requests: list[str] = []
        """Addresses that the page asked for."""
        self._remote = Remote(port, f"/devtools/page/{target_id}", self._note)
        self.command = self._remote.command
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.command(f"{domain}.enable")

    def _note(self, event: str, params: Any) -> None:
        match event:
            case "Runtime.exceptionThrown":
                self.errors.append(json.dumps(params["exceptionDetails"])[:500])
            case "Runtime.consoleAPICalled" if params["type"] in {"error", "warning", "assert"}:
                self.errors.append(json.dumps(params["args"])[:500])
            case "Log.entryAdded" if params["entry"]["level"] == "error":
                entry = params["entry"]
                kept = self.network_errors if entry["source"] == "network" else self.errors
                kept.append(f"{entry['text']} {entry.get('url', '')}")
            case "Network.requestWillBeSent":
                self.requests.append(params["request"]["url"])
            case "Network.webSocketCreated":
                self.requests.append(params["url"])

    def evaluate(self, script: str) -> Any:
        """Return the value of an expression in the page; promises are awaited."""
        result = self.command(
            "Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True
        )
        assert "exceptionDetails" not in result, result["exceptionDetails"]
        return result["result"].get("value")

    def open(self, address: str, *, width: int = 1440, height: int = 1000, dark: bool) -> None:
        """Show a page at a size, in dark or light."""
        self.shape(width, height, dark=dark)
        self.command("Page.navigate", url=address)
        self.until("document.readyState === 'complete'")

    def shape(self, width: int, height: int, *, dark: bool) -> None:
        """Give the page a size, and dark or light."""
        self.command(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=1, mobile=width < 600,
        )  # fmt: skip
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        # Without a GPU animations cost much, and pictures would catch them half done.
        still = {"name": "prefers-reduced-motion", "value": "reduce"}
        self.command("Emulation.setEmulatedMedia", features=[scheme, still])

    def press(self, key: str) -> None:
        """Press a key."""
        for kind in ("keyDown", "keyUp"):
            self.command("Input.dispatchKeyEvent", type=kind, key=key, code=key)

    def picture(self, name: str, *, whole: bool = True) -> None:
        """Write a picture of the whole page or of the window, if pictures are wanted."""
        if SHOTS.name:
            # Only if needed: it resizes the page, which scrolls what is sized by the viewport.
            tall = whole and self.evaluate("document.documentElement.scrollHeight > innerHeight")
            shot = self.command("Page.captureScreenshot", format="png", captureBeyondViewport=tall)
            SHOTS.mkdir(parents=True, exist_ok=True)
            (SHOTS / f"{name}.png").write_bytes(base64.b64decode(shot["data"]))

    def accept_any_certificate(self) -> None:
        """See `Tab`."""
        self.command("Security.setIgnoreCertificateErrors", ignore=True)

    def close_tab(self) -> None:
        """See `Tab`."""
        self.command("Page.close")

    def close(self) -> None:
        """Detach from it."""
        self._remote.close()


class Browser(Page):
    """A headless Chromium and its first tab."""

    def __init__(self, folder: Path, binary: str) -> None:
        """Start it."""
        self._profile = folder / "profile"
        self._process = subprocess.Popen(
            [
                binary, "--headless=new", "--no-sandbox", "--disable-gpu", "--hide-scrollbars",
                "--disable-dev-shm-usage", "--no-first-run", "--disable-background-networking",
                "--disable-component-update", "--remote-debugging-port=0",
                f"--user-data-dir={self._profile}", "--window-size=1440,1000", "about:blank",
            ],
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        port_file = self._profile / "DevToolsActivePort"
        deadline = time.monotonic() + 60
        while not (port_file.exists() and port_file.read_text().count("\n")):
            assert self._process.poll() is None, "chromium ended"
            assert time.monotonic() < deadline, "chromium is not there after a minute"
            time.sleep(0.05)
        port = self._port = port_file.read_text().split("\n", 1)[0]
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/json/list", timeout=20) as answer:
            target = next(each for each in json.load(answer) if each["type"] == "page")
        self._tabs: list[Page] = []
        super().__init__(port, target["id"])

    def new_tab(self) -> Page:
        """Open another tab, which shares the first one's storage."""
        target = self.command("Target.createTarget", url="about:blank")
        self._tabs.append(Page(self._port, target["targetId"]))
        return self._tabs[-1]

    def close(self) -> None:
        """End it."""
        for tab in self._tabs:
            tab.close()
        super().close()
        self._process.terminate()
        self._process.wait(20)


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Browser | Firefox]:
    """A headless Chromium, or the Firefox that TEST_FIREFOX names."""
    if firefox := os.environ.get("TEST_FIREFOX"):
        with Firefox.started(tmp_path, firefox) as first_tab:
            yield first_tab
        return
    binary = shutil.which("chromium") or shutil.which("chromium-browser")
    if binary is None:
        pytest.skip("chromium is not installed")
    made = Browser(tmp_path, binary)
    yield made
    made.close()


@pytest.fixture
def axe() -> str:
    """The accessibility checker's script."""
    if not AXE.exists():
        pytest.skip(
            "axe-core is not installed below .make/browser; make nightly PART=browser does it"
        )
    return AXE.read_text()


Maker = Callable[[str], Any]
