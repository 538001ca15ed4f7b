"""The package of the last release, taken from the repository's history."""

import io
import os
import subprocess
import sys
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RELEASE = os.environ.get("LUXRELAY_BENCH_RELEASE", "4631d4eb")


def unpack_release(folder: Path) -> Path:
    """Return a folder with the release's package."""
    command = ["git", "-C", str(ROOT), "archive", RELEASE, "src"]
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode:
        sys.exit(f"{RELEASE} is not in this clone's history: {done.stderr.decode().strip()}")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder / "src"
