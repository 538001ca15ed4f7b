"""The package of the last release, taken from the repository's history."""

import io
import os
import subprocess
import sys
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RELEASE = os.environ.get("LUXRELAY_BENCH_RELEASE", "d3d46012")


def unpack_release(folder: Path) -> Path:
    """Return a folder with the release's package."""
    return _unpacked(folder, "src")


def build_release_js(folder: Path) -> Path:
    """Return the folder of the release's TypeScript client, built with this tree's packages."""
    client = _unpacked(folder, "clients/js")
    (client / "node_modules").symlink_to(ROOT / "clients/js/node_modules")
    compiler = [client / "node_modules/.bin/esbuild", "--outdir=dist", "--log-level=error"]
    subprocess.run([*compiler, "--target=es2025", "src/**/*.ts"], cwd=client, check=True)
    return client


def _unpacked(folder: Path, path: str) -> Path:
    command = ["git", "-C", str(ROOT), "archive", RELEASE, path]
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode:
        sys.exit(f"{RELEASE} is not in this clone's history: {done.stderr.decode().strip()}")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder / path
