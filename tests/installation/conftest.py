"""Real wheels in new virtual environments; these tests fetch packages, and run at night."""

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
WAIT_S = 1500


class Environment:
    """A virtual environment that sees nothing of the checkout."""

    def __init__(self, folder):
        venv.create(folder, symlinks=True)
        self.python = folder / "bin/python"
        (self.packages,) = folder.glob("lib/*/site-packages")
        self.variables = {k: v for k, v in os.environ.items() if k != "PYTHONPATH"}

    def run(self, *words, code=0):
        """Run its Python; return the standard output, or the standard error of a failure."""
        done = subprocess.run(
            [self.python, *words], env=self.variables, cwd=self.python.parent,
            capture_output=True, text=True, timeout=WAIT_S, check=False,
        )  # fmt: skip
        assert done.returncode == code, done.stdout[-4000:] + done.stderr[-8000:]
        return done.stderr if code else done.stdout

    def pip(self, *words):
        pip(self.python, *words)


def pip(python, *words):
    command = [sys.executable, "-m", "pip", "--python", python, "--quiet", *words]
    variables = os.environ | {"PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    subprocess.run(command, env=variables, timeout=WAIT_S, check=True)


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    out = tmp_path_factory.mktemp("dist")
    pip(sys.executable, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", out, ROOT)
    (built,) = out.glob("*.whl")
    return built


@pytest.fixture
def environment(tmp_path):
    return Environment(tmp_path / "env")
