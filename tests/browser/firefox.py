"""Headless Firefox, driven by WebDriver BiDi, which it serves without a driver program."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from .remote import Remote, Tab

# Firefox applies its own settings for automation only after its start, so these are in the profile.
OFFLINE = {
    "app.normandy.enabled": False,
    "app.update.disabledForTesting": True,
    "browser.newtabpage.enabled": False,
    "browser.region.network.url": "",
    "browser.safebrowsing.downloads.enabled": False,
    "browser.safebrowsing.malware.enabled": False,
    "browser.safebrowsing.phishing.enabled": False,
    "browser.startup.homepage_override.mstone": "ignore",
    "datareporting.healthreport.uploadEnabled": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "datareporting.usage.uploadEnabled": False,
    "dom.push.connection.enabled": False,
    "extensions.getAddons.cache.enabled": False,
    "extensions.systemAddon.update.enabled": False,
    "extensions.update.enabled": False,
    "media.gmp-manager.updateEnabled": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.disabled": True,  # for whatever this list lacks; localhost needs no look-up
    "network.proxy.type": 0,
    "network.trr.mode": 5,
    "services.settings.server": "data:,#remote-settings-dummy/v1",
}


class Firefox(Tab):
    """One tab of Firefox."""

    def __init__(self, remote: Remote) -> None:
        self._remote = remote
        self._context = remote.command("browsingContext.create", type="tab")["context"]

    @classmethod
    @contextmanager
    def started(cls, folder: Path, binary: str) -> Iterator[Firefox]:
        """Yield a tab of a new Firefox, which writes only below the folder."""
        profile = folder / "profile"
        profile.mkdir()
        settings = (f'user_pref("{name}", {json.dumps(x)});\n' for name, x in OFFLINE.items())
        (profile / "user.js").write_text("".join(settings))
        # With the last, Firefox ends itself instead of connecting to a public address.
        variables = {"HOME": str(folder), "MOZ_DISABLE_NONLOCAL_CONNECTIONS": "1"}
        process = subprocess.Popen(
            [binary, "--headless", "--profile", profile, "--remote-debugging-port=0"],
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
        )
        try:
            port = _port(process, profile / "WebDriverBiDiServer.json")
            with closing(Remote(port, "/session", lambda *_: None)) as remote:
                wanted = {"alwaysMatch": {"acceptInsecureCerts": True}}
                remote.command("session.new", capabilities=wanted)
                yield cls(remote)
        finally:
            process.kill()
            process.wait(20)

    def new_tab(self) -> Firefox:
        """Open another tab, which shares this one's storage."""
        return Firefox(self._remote)

    def _command(self, name: str, **params: Any) -> None:
        self._remote.command(f"browsingContext.{name}", context=self._context, **params)

    def open(self, address: str, *, width: int, height: int, dark: bool) -> None:
        """Show a page at a size; only in light."""
        assert not dark
        self._command("setViewport", viewport={"width": width, "height": height})
        self._command("navigate", url=address, wait="complete")

    def evaluate(self, script: str) -> Any:
        """See `Tab`."""
        answer = self._remote.command(
            "script.evaluate",
            expression=script,
            target={"context": self._context},
            awaitPromise=True,
        )
        assert answer["type"] == "success", answer
        return _plain(answer["result"])

    def picture(self, name: str) -> None:
        """Do nothing: the manual's pictures are Chromium's."""

    def accept_any_certificate(self) -> None:
        """Do nothing: the whole session does."""

    def close_tab(self) -> None:
        """See `Tab`."""
        self._command("close")


def _port(process: subprocess.Popen[bytes], file: Path) -> str:
    deadline = time.monotonic() + 120
    while True:
        with suppress(FileNotFoundError, ValueError):  # it is not written yet
            return str(json.loads(file.read_text())["ws_port"])
        assert process.poll() is None, "Firefox ended"
        assert time.monotonic() < deadline, "Firefox is not there after two minutes"
        time.sleep(0.05)


def _plain(value: dict[str, Any]) -> Any:
    """Return a primitive value or an array without its type tags."""
    return list(map(_plain, value["value"])) if value["type"] == "array" else value.get("value")
