"""How `make` sets up the environment, and what `make help` shows first."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from importlib.metadata import requires
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


def run(*words, folder=ROOT, **variables):
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("PIP_", "UV_", "MAKE"))}
    return subprocess.run(
        words, cwd=folder, env=kept | variables, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize(
    ("settings", "installer"),
    [
        ("download.no-index='1'", "uv  "),
        ("global.index-url='file:///own'", "uv file:///own "),
        (r"install.find-links='\n/a\n/b'", "uv  /a,/b"),
        (":env:.no-index='1'", "pip"),
        ("global.extra-index-url='file:///own'", "pip"),
    ],
)
def test_packages_come_from_where_pip_would_take_them(tmp_path, settings, installer):
    (tmp_path / "settings").write_text(settings + "\n")
    python = program(tmp_path / "python", '[ "$3" = config ] && cat settings || echo pip')
    program(tmp_path / "uv", 'echo "uv $UV_DEFAULT_INDEX $UV_FIND_LINKS"')
    script, path = ROOT / "tools/install_packages.sh", f"{tmp_path}:{os.environ['PATH']}"

    done = run("sh", script, python, "unused", "package", folder=tmp_path, PATH=path)

    assert done.stdout == installer + "\n"


def python_of(path, minor):
    """Write a Python that claims a version; the environments that it makes have a copy of it."""
    claim = f'"import sys; sys.version_info = 3, {minor}, 0; $2"'
    make_venv = 'rm -rf .venv && mkdir -p .venv/bin && cp "$0" .venv/bin/python'
    return program(path, f'[ "$1" = -c ] && exec "{sys.executable}" -c {claim}\n{make_venv}')


@pytest.mark.parametrize(
    ("existing", "named", "result"),
    [(None, 14, None), (None, 10, None), (14, 12, 12), (13, 14, 13)],
)
def test_the_environment_has_a_python_that_the_relay_runs_on(tmp_path, existing, named, result):
    for name in ("Makefile", "pyproject.toml", "tools/setup.mk", "constraints.txt"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    own = tmp_path / ".venv/bin/python"
    if existing:
        python_of(own, existing)
    words = f"PYTHON={python_of(tmp_path / 'named', named)}", "PIP_INSTALL=true", "RUST="

    done = run("make", ".make/product", *words, folder=tmp_path)

    if result:
        assert (done.returncode, f"3, {result}, 0" in own.read_text()) == (0, True)
    else:
        assert ("needs Python 3.11, 3.12 or 3.13" in done.stdout, own.exists()) == (True, False)


def test_the_help_lists_every_target_on_one_screen():
    listed = [line.split()[1] for line in run("make", "RUST=").stdout.splitlines()]
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)

    assert listed == targets
    assert len(targets) <= 16


@pytest.mark.parametrize("target", ["demo", "test"])
def test_make_names_all_that_the_machine_lacks_before_it_installs(tmp_path, target):
    shutil.copy(ROOT / "Makefile", tmp_path)
    (tmp_path / "tools").symlink_to(ROOT / "tools")
    program(tmp_path / "bin/java", """echo 'openjdk version "1.8.0_402"' >&2""")
    without_venv = program(tmp_path / "python", '[ "$2" != "import ensurepip" ]')

    done = run(
        "make",
        target,
        f"PYTHON={without_venv}",
        folder=tmp_path,
        JAVA_HOME=str(tmp_path),
        CC="false",
    )

    assert "apt-get install default-jre-headless python3-venv\n" in done.stdout
    assert (done.returncode, (tmp_path / ".venv").exists()) == (2, False)


@pytest.mark.parametrize(("has_uv", "builder"), [(True, "uv build"), (False, "own -m pip wheel")])
def test_the_wheel_is_built_in_an_environment_without_pip(tmp_path, has_uv, builder):
    program(tmp_path / "wheel/bin/python", 'echo "own $*"')
    python = program(tmp_path / "python", '[ "$2" = venv ]')
    program(tmp_path / "bin/rm", "")
    if has_uv:
        program(tmp_path / "bin/uv", 'echo "uv $*"')
    script, path = ROOT / "tools/build_wheel.sh", str(tmp_path / "bin")

    done = run(shutil.which("sh"), script, python, "wheel", folder=tmp_path, PATH=path)

    assert (done.returncode, done.stdout.startswith(builder)) == (0, True)


def test_the_image_and_the_clone_replace_libp2ps_pin_alike():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    (override,) = settings["tool"]["uv"]["override-dependencies"]
    (pin,) = (each.partition(";")[0] for each in requires("libp2p") if "fastecdsa" in each)

    replacement = f"s/^Requires-Dist: {pin}/Requires-Dist: {override}/"
    assert replacement in (ROOT / "deploy/container/Containerfile").read_text()
