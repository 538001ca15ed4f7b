"""Wheels in clean virtual environments, and `luxrelay dev` from one; standard library only."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RUN_S = 1200
"""Longest time of one command, seconds; a bound for a hang, not for a slow machine."""
_TIMED_IMPORT = """
import time
wall, cpu = time.perf_counter(), time.process_time()
import {}
print(time.perf_counter() - wall, time.process_time() - cpu)
"""


def variables() -> dict[str, str]:
    """Return the environment without what would point Python or LuxRelay at a checkout."""
    ours = ("PYTHON", "VIRTUAL_ENV", "LUXRELAY_TOKEN")
    return {name: value for name, value in os.environ.items() if not name.startswith(ours)}


def output(command: Sequence[str | Path], folder: Path = Path(), *, code: int = 0) -> str:
    """Run a command; return its standard output, or its standard error if it is to fail.

    Raises:
        SystemExit: its exit code is not ``code``, or it printed a traceback.

    """
    done = subprocess.run(
        command, cwd=folder, env=variables(), stdin=subprocess.DEVNULL, capture_output=True,
        text=True, timeout=RUN_S, check=False,
    )  # fmt: skip
    said = done.stdout + done.stderr
    if done.returncode != code or "Traceback" in said:
        raise SystemExit(f"{said}\nexit code {done.returncode}: {' '.join(map(str, command))}")
    return done.stderr if code else done.stdout


def build_wheel() -> Path:
    """Run ``make wheel``, and return the wheel."""
    output(["make", "wheel", f"PYTHON={sys.executable}"], ROOT)
    (wheel,) = ROOT.glob("dist/luxrelay-*.whl")
    return wheel


def install_with_uv(folder: Path, wanted: str, interpreter: str | Path = sys.executable) -> None:
    """Install what includes the relay, as on a machine without the clone."""
    python = folder / "bin" / "python"
    if not python.exists():
        output([interpreter, "-m", "venv", folder])
    script = ROOT / "tools/install_packages.sh", python, ROOT / ".make/uv"
    files = "--constraint", ROOT / "constraints.txt", "--override", ROOT / "overrides.txt"
    # uv would find the overrides in pyproject.toml from any folder of the clone.
    output(["sh", *script, *files, "--quiet", wanted], Path(ROOT.anchor))


def install(folder: Path, *wanted: str | Path, interpreter: str | Path) -> Path:
    """Install with pip, at the pinned versions, into a new environment; return its Python."""
    python = folder / "bin" / "python"
    output([interpreter, "-m", "venv", "--without-pip", folder])
    # The pip that this interpreter brings, run from its wheel: installing it takes seconds.
    library = output([python, "-c", "import ensurepip; print(*ensurepip.__path__)"]).strip()
    if bundled := sorted(Path(library).glob("_bundled/pip-*.whl")):
        pip: list[str | Path] = [python, bundled[-1] / "pip"]
    else:
        pip = [sys.executable, "-m", "pip", "--python", python]
    output([*pip, "install", "-q", "-c", ROOT / "constraints.txt", *wanted])
    return python


def size_mb(folder: Path) -> float:
    """Return the sum of the sizes of all files below a folder, in 1,000,000 bytes."""
    return sum(path.lstat().st_size for path in folder.rglob("*") if path.is_file()) / 1e6


def footprint(python: Path) -> tuple[int, float]:
    """Return an environment's number of distributions, and their megabytes with bytecode."""
    (packages,) = {each.resolve() for each in python.parents[1].glob("lib/*/site-packages")}
    return len(list(packages.glob("*.dist-info"))), size_mb(packages)


def import_s(python: Path, module: str, runs: int = 5) -> tuple[float, float]:
    """Return the least seconds of an import in a new process: on the wall, and of CPU."""
    said = [output([python, "-c", _TIMED_IMPORT.format(module)]).split() for _ in range(runs)]
    return min(float(wall) for wall, _ in said), min(float(cpu) for _, cpu in said)


def dev_port() -> int:
    """Return a port with three free ones on each side, below those that the system gives out."""
    for port in range(12_000 + os.getpid() % 2_000 * 8, 32_000, 8):
        with suppress(OSError), ExitStack() as held:
            for each in range(port - 3, port + 4):
                held.enter_context(socket.create_server(("127.0.0.1", each)))
            return port
    raise SystemExit("no seven free ports in a row")


@contextmanager
def running(command: Sequence[str | Path], ready: str = "") -> Iterator[subprocess.Popen[str]]:
    """Yield a process with pipes once a line of it begins with ``ready``; kill it at the end.

    Raises:
        SystemExit: it ended without that line.

    """
    with subprocess.Popen(
        command, env=variables(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout is not None
            if ready and not any(line.startswith(ready) for line in process.stdout):
                raise SystemExit(f"exit code {process.wait()} before {ready!r}: {command}")
            yield process
        finally:
            process.kill()
