"""The source of the last release, which runs on the packages of today's environment."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from functools import cache
from io import BytesIO
from pathlib import Path

import pytest
from forked import run_command

ROOT = Path(__file__).resolve().parents[2]
RELEASE = "d3d46012"
"""0.9.0, the only release that runs beside today's relays."""


@cache
def source_of(commit: str = RELEASE) -> Path:
    """Return a commit's ``src``, unpacked into ``build``; without the history, skip the test."""
    target = ROOT / "build" / f"release-{commit}"
    if not target.exists():
        _unpack(commit, target)
    return target / "src"


def _unpack(commit: str, target: Path) -> None:
    git = shutil.which("git")
    if git is None or not (ROOT / ".git").exists():
        pytest.skip(f"no history here: a relay of {commit} needs git and a clone")
    archived = subprocess.run(
        [git, "-C", str(ROOT), "archive", commit, "src"], capture_output=True, check=False
    )
    if archived.returncode:
        said = archived.stderr.decode(errors="replace").strip()
        pytest.skip(f"commit {commit} is not in this clone (git fetch --unshallow): {said}")
    target.parent.mkdir(exist_ok=True)
    draft = Path(tempfile.mkdtemp(dir=target.parent))
    with tarfile.open(fileobj=BytesIO(archived.stdout)) as tree:
        tree.extractall(draft, filter="data")
    # Its libp2p imports these, which Python 3.14 lacks, and uses them for no peer of the tests.
    for library in "coincurve", "miniupnpc":
        (draft / "src" / f"{library}.py").touch()
    imported = subprocess.check_output(
        [sys.executable, "-c", "import luxrelay; print(luxrelay.__file__)"],
        env={"PYTHONPATH": str(draft / "src")},
        text=True,
    )
    assert Path(imported.strip()).is_relative_to(draft), "the environment hides that source"
    try:
        draft.rename(target)
    except OSError:  # another process was faster
        shutil.rmtree(draft)


def run_from(source: Path | None, *words: object) -> subprocess.CompletedProcess[str]:
    """Run the command of a release; without a source, today's."""
    if source is None:
        return run_command(*words)
    return subprocess.run(
        [sys.executable, "-m", "luxrelay", *map(str, words)],
        env=os.environ | {"PYTHONPATH": str(source)},
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )
