"""tools/check_machine.sh, with stubs for Java and Python."""

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def check(folder: Path, java: int, *arguments: str) -> subprocess.CompletedProcess[str]:
    (stub := folder / "bin" / "java").parent.mkdir()
    stub.write_text(f"#!/bin/sh\necho 'openjdk version \"{java}.0.3\"' >&2\n")
    stub.chmod(0o755)
    command = ["/bin/sh", str(ROOT / "tools" / "check_machine.sh"), *arguments]
    environment = os.environ | {"JAVA_HOME": str(folder)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("java", [17, 21, 25, 26])
def test_it_accepts_the_java_of_the_readme(tmp_path: Path, java: int) -> None:
    assert "Java 25" in (ROOT / "README.md").read_text()
    assert (check(tmp_path, java, "python3").returncode == 0) == (java == 25)


def test_it_says_how_to_install_a_supported_python(tmp_path: Path) -> None:
    done = check(tmp_path, 25, "false", "build")
    assert done.returncode == 1
    assert "lacks Python 3.14" in done.stdout
    assert "uv python install 3.14" in done.stdout
