"""Each release's stored data, unpacked, with the clock at an hour after it was written."""

import json
import os
import runpy
import signal
import tarfile
import time
from collections import defaultdict
from contextlib import chdir, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from forked import ForkedCommand

from luxrelay.cli.main import main
from luxrelay.node.folder import read_runtime

from .recorded import RELEASES

HERE = Path(__file__).parent
CLOCK = HERE / "clock" / "sitecustomize.py"
shifted_clocks = runpy.run_path(str(CLOCK))["shifted_clocks"]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """CI gives a test only its first and its last release, so that it does not grow with each."""
    cases = defaultdict(list)
    for item in items:
        if item.path.parent == HERE and "stored" in item.fixturenames:
            cases[item.function].append((RELEASES.index(item.callspec.params["stored"]), item))
    for own in cases.values():
        releases = [release for release, _ in own]
        for release, item in own:
            if min(releases) < release < max(releases):
                item.add_marker(pytest.mark.long)


def shift_clock(shift_ns, monkeypatch):
    """Shift the wall clock of this process from the real one."""
    for name, clock in zip(("time_ns", "time"), shifted_clocks(shift_ns), strict=True):
        monkeypatch.setattr(time, name, clock)


@dataclass(frozen=True)
class Stored:
    """An unpacked fixture."""

    release: str
    folder: Path
    expected: dict
    shift_ns: int

    @property
    def messages(self):
        """The lines that the release exported, without the version that later ones state."""
        lines = map(json.loads, (self.folder / "export.jsonl").read_text().splitlines())
        return [{k: v for k, v in line.items() if k != "formatVersion"} for line in lines]

    @property
    def slots(self):
        """Namespace and sequence of each of them."""
        return sorted([each["namespaceId"], each["seq"]] for each in self.messages)

    def days_later(self, days, monkeypatch):
        """Set the clock forward, here and for the result's relays, which then delete at once."""
        for path in self.folder.rglob("relay.toml"):
            if "expire_interval_ms" not in (text := path.read_text()):  # the default is a minute
                path.write_text(text.replace("[store]\n", "[store]\nexpire_interval_ms = 200\n"))
        shift_ns = self.shift_ns + days * 86_400 * 10**9
        shift_clock(shift_ns, monkeypatch)
        return replace(self, shift_ns=shift_ns)

    @property
    def environment(self):
        """That of a process with the same clock."""
        paths = filter(None, (str(CLOCK.parent), os.environ.get("PYTHONPATH")))
        shift = str(self.shift_ns)
        return os.environ | {"PYTHONPATH": os.pathsep.join(paths), "FIXTURE_CLOCK_SHIFT_NS": shift}

    @contextmanager
    def running_relay(self, eventually, part="."):
        """Run today's relay on the release's configuration and data folder."""
        folder = self.folder / part
        words, log = ["node", "run", "--config", "relay.toml"], folder / "relay.log"
        with chdir(folder):
            process = ForkedCommand(words, log, self.environment, customize=CLOCK)

        def started():
            assert process.poll() is None, log.read_text()
            return read_runtime(folder / "data")

        try:
            yield eventually(started)
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait()


@pytest.fixture(params=RELEASES)
def stored(request, tmp_path, monkeypatch):
    """A fresh copy of one release's data, which is also the working directory."""
    folder = tmp_path / "stored"
    with tarfile.open(HERE / "fixtures" / f"{request.param}.tar.xz") as packed:
        packed.extractall(folder, filter="tar")
    expected = json.loads((folder / "expected.json").read_text())
    shift_ns = (expected["writtenMs"] + 3_600_000) * 1_000_000 - time.time_ns()
    shift_clock(shift_ns, monkeypatch)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("LUXRELAY_TOKEN", expected["tokens"]["app"])
    return Stored(request.param, folder, expected, shift_ns)


@pytest.fixture
def cli(capsys):
    """Runs a command; returns its output, or its error output when it is expected to fail."""

    def run(*arguments, status=0):
        capsys.readouterr()
        code = main([*map(str, arguments)])
        printed = capsys.readouterr()
        assert code == status, printed.err
        return printed.err if status else printed.out

    return run
