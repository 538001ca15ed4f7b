"""Runs single tests of the TypeScript client from its sources, so that mutants can name them."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

CLIENT = Path(__file__).resolve().parents[2] / "clients/js"
TESTS = {
    "payload": ("subscriber", "a changed payload is rejected"),
    "signature": ("subscriber", "a changed header is rejected"),
    "excerpt": ("records", "a forged excerpt is rejected"),
    "lane": ("subscriber", "a message of another topic is rejected"),
    "pattern": ("patterns", "a name that does not match is rejected"),
    "omission": ("subscriber", "a message that the stream omits"),
    "buffer": ("subscriber", "a slow reader bounds its buffer"),
    "turns": ("publisher", "publishers of one store take turns"),
    "doubt": ("publisher", "a sequence that an absent relay may hold"),
    "receipt": ("publisher", "a message counts as stored only with a fresh receipt"),
}


@pytest.mark.parametrize("name", TESTS)
def test_defence(name: str, tmp_path: Path) -> None:
    """The sources are not type-checked here: a mutant must fail by what it does."""
    if not (CLIENT / "node_modules").exists():
        pytest.skip("the client's tools are not installed; make npm does it")
    copy = shutil.copytree(
        CLIENT, tmp_path / "js", ignore=shutil.ignore_patterns("dist", "node_modules")
    )
    (copy / "node_modules").symlink_to(CLIENT / "node_modules")
    compiler = [copy / "node_modules/.bin/esbuild", "--outdir=dist", "--log-level=error"]
    sources = [each for each in copy.glob("src/**/*.ts") if not each.name.endswith(".d.ts")]
    subprocess.run([*compiler, *sources], cwd=copy, check=True, timeout=120)
    file, title = TESTS[name]

    done = subprocess.run(
        ["node", "scripts/test.js", f"--test-name-pattern=^{title}", f"test/{file}.test.js"],  # noqa: S607
        cwd=copy,
        env=os.environ | {"PYTHON": sys.executable},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )

    assert re.search(r"(?m) pass 1$", done.stdout), done.stdout[-3000:] + done.stderr
    assert done.returncode == 0
