"""What somebody meets in the first hour, from the installed wheel.

``make wheel`` builds it. For each Python, pip installs the base into a clean environment, without a
compiler and within its limits, and uv the extra ``node`` into another. first_hour_user.py plays a
user of each base, with a relay on 3.14. On 3.15 the relay has to name the Python that it needs.

Then the example of ``luxrelay demo --help`` is run to the letter, in a new folder, without the
extra ``archive`` and with it. The first runs beside two processes that do nothing but compute:
there the relays are most of the work. The report has to say that all held, and nothing of a run may
be left.

Usage: ``python tools/first_hour.py [FOLDER] [--no-demo]``; exit code 1 when something fails.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from zipfile import ZipFile

from environments import (
    ROOT,
    RUN_S,
    build_wheel,
    footprint,
    import_s,
    install,
    install_with_uv,
    output,
)

ACCOUNTS = ("stored", "unaccounted")
"""What must be 0 of the broken messages."""
OWN = f"{sys.version_info.major}.{sys.version_info.minor}"
RELAY = "3.14"
PYTHONS = (RELAY, "3.15")
PACKAGES_BELOW = 12
MEGABYTES_BELOW = 75
"""Limits of an installation of the base on Linux, itself and bytecode included."""


def main(words: Sequence[str]) -> int:
    """Build, install and run; say what took how long."""
    parser = argparse.ArgumentParser(description="the first hour, from the installed wheel")
    parser.add_argument("folder", nargs="?", type=Path, default=ROOT / "build" / "first-hour")
    parser.add_argument("--no-demo", action="store_true", help="leave the demonstrations out")
    arguments = parser.parse_args(words)
    folder = arguments.folder.resolve()
    shutil.rmtree(folder, ignore_errors=True)
    there = {version: interpreter(version) for version in PYTHONS}
    with timed("make wheel"):
        wheel = build_wheel()
    faults = wheel_faults(wheel)
    for version, python in there.items():  # in turn, since the first may fetch uv
        faults += prepare(folder / version, python, wheel)
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(lambda each: play(folder, each), there))
    if not arguments.no_demo:
        python = folder / RELAY / "node" / "bin" / "python"
        faults += demonstrate(folder / "core", python, "", busy=2)
        faults += demonstrate(folder / "archive", python, "archive", busy=0)
    for fault in faults:
        print(f"FAULT {fault}", flush=True)
    return 1 if faults else 0


def interpreter(version: str) -> Path:
    """Return a Python of a version that starts, which a shim of pyenv need not."""
    if version == OWN:
        return Path(sys.executable)
    pyenv = Path(os.environ.get("PYENV_ROOT") or "~/.pyenv").expanduser()
    for folder in (*os.get_exec_path(), *sorted(pyenv.glob("versions/*/bin"))):
        path = shutil.which(f"python{version}", path=folder)
        if path and not subprocess.run([path, "-V"], capture_output=True, check=False).returncode:
            return Path(path).absolute()
    raise SystemExit(f"there is no python{version} on PATH or in pyenv")


def wheel_faults(wheel: Path) -> list[str]:
    """Return what is wrong with the wheel: it is pure, and lacks only private stubs."""
    with ZipFile(wheel) as files:
        names = files.namelist()
    faults = [] if "py3-none-any" in wheel.name else [f"{wheel.name} is not pure"]
    listed = ["git", "ls-files", "--", ":!luxrelay/base/proto/*.pyi"]
    missing = set(output(listed, ROOT / "src").split()) - set(names)
    return faults + [f"{name} is not in the wheel" for name in sorted(missing)]


def prepare(folder: Path, python: Path, wheel: Path) -> list[str]:
    """Make the environments of the Python that the folder is named for; return faults."""
    version = folder.name
    with timed(f"{version}: install luxrelay"):
        client = install(folder / "base", "--only-binary", ":all:", wheel, interpreter=python)
    packages, megabytes = footprint(client)
    size = f"{version}: {packages} packages, {megabytes:.1f} MB"
    _, cpu_s = import_s(client, "luxrelay.client", runs=2)  # depends on the machine: not judged
    print(f"{'':10}{size}; import luxrelay.client in {cpu_s:.2f} s of CPU", flush=True)
    small = packages < PACKAGES_BELOW and megabytes < MEGABYTES_BELOW
    faults = [] if small or sys.platform != "linux" else [f"the base is too large on {size}"]
    with timed(f"{version}: install luxrelay[node]"):
        install_with_uv(folder / "node", f"{wheel}[node]", python)
    if version != RELAY:
        told = output([folder / "node/bin/luxrelay", "dev"], folder, code=1)
        if f"needs Python {RELAY}" not in told or len(told.splitlines()) != 1:
            faults.append(f"a relay on {version} says: {told}")
    return faults


def play(folder: Path, version: str) -> None:
    """Play the user on one Python; end here when that fails."""
    work = folder / version / "work"
    work.mkdir()
    python, node = folder / version / "base/bin/python", folder / RELAY / "node/bin/luxrelay"
    with timed(f"{version}: the user's first hour, with a relay on {RELAY}"):
        output([python, ROOT / "tools" / "first_hour_user.py", node], work)


@contextmanager
def timed(what: str) -> Iterator[None]:
    """Say how long a step took that succeeded."""
    began = time.monotonic()
    yield
    print(f"{time.monotonic() - began:6.1f} s  {what}", flush=True)


def demonstrate(folder: Path, python: Path, extra: str, *, busy: int) -> list[str]:
    """Add an extra as the hints say, and run the help's example; return faults."""
    folder.mkdir()
    if extra:
        with timed(f"install the extra {extra}"):
            install_with_uv(python.parents[1], f"{ROOT}[{extra}]")
        run([python, "-m", "luxrelay.archive.jars"], folder, "fetch the jars")
    work = folder / "work"
    work.mkdir()
    command, *rest = example(python)
    with loops(busy):
        told = run(
            [python.with_name(command), *rest], work, f"{command} {shlex.join(rest)}, {busy} busy"
        )
    out = work / rest[rest.index("--out") + 1]
    report = json.loads((out / "report.json").read_text())
    faults = [f"{folder.name}: {fault}" for fault in report["faults"]]
    faults += [
        f"{folder.name}: {report['corrupt'][name]} broken messages {name}"
        for name in ACCOUNTS
        if report["corrupt"][name]
    ]
    if (report["archive"] is not None) != bool(extra):
        faults.append(f"{folder.name}: the archive is {report['archive']}")
    if not extra and "uv pip install -c constraints.txt '.[archive]'" not in told:
        faults.append(f"{folder.name}: nothing says how to get the archive")
    if not report["seconds"]["catch_up"]:
        faults.append(f"{folder.name}: catching up took no time at all")
    return faults + [f"{folder.name}: process {pid} is left" for pid in left_behind(out)]


def example(python: Path) -> list[str]:
    """Return the example of the command's help, as words."""
    text = subprocess.run(
        [python.with_name("luxrelay"), "demo", "--help"], capture_output=True, text=True, check=True
    ).stdout
    found = re.search(r"example: (luxrelay demo .*)", text)
    if found is None:
        raise SystemExit("luxrelay demo --help shows no example")
    return shlex.split(found[1])


def run(command: Sequence[str | Path], folder: Path, what: str) -> str:
    """Run a command and return what it said; end here when it fails or ends in a traceback."""
    began = time.monotonic()
    environ = {k: v for k, v in os.environ.items() if k not in {"PYTHONPATH", "VIRTUAL_ENV"}}
    done = subprocess.run(
        list(map(str, command)),
        cwd=folder,
        env=environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=RUN_S,
        check=False,
    )
    print(f"{time.monotonic() - began:6.1f} s  {what}", flush=True)
    if done.returncode or "Traceback" in done.stdout:
        print(done.stdout, flush=True)
        raise SystemExit(f"exit code {done.returncode}: {what}")
    return done.stdout


BUSY = """
import os
parent = os.getppid()
while os.getppid() == parent:
    for _ in range(1_000_000):
        pass
"""
"""Keeps a processor busy for as long as whoever started it is there, however that ends."""


@contextmanager
def loops(count: int) -> Iterator[None]:
    """Keep so many processors busy."""
    busy = [subprocess.Popen([sys.executable, "-c", BUSY]) for _ in range(count)]
    try:
        yield
    finally:
        for process in busy:
            process.kill()
            process.wait()


def left_behind(out: Path) -> Iterator[int]:
    """Yield processes whose command names the demonstration's folder, where there is /proc."""
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            command = (entry / "cmdline").read_bytes()
        except OSError:
            continue
        if os.fsencode(out) in command:
            yield int(entry.name)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
