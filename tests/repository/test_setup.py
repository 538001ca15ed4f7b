"""How `make` sets up the environment, and what `make help` shows first."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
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


def told_to_uv(folder, settings, **variables):
    """Return the arguments and variables that uv gets where pip has these settings."""
    (folder / "settings").write_text(settings + "\n")
    python = program(folder / "python", '[ "$3" = config ] && cat settings')
    program(folder / "uv", "exit 127")  # as a shim of pyenv for another Python
    program(folder / "own/bin/uv", 'shift 4; echo "$@"; env | grep -E "^(UV_|SSL_CERT_FILE=.)"; :')
    script, path = ROOT / "tools/install_packages.sh", f"{folder}:{os.environ['PATH']}"
    variables |= {"PATH": path, "SSL_CERT_FILE": ""}

    done = run("sh", script, python, "own", "package", folder=folder, **variables)

    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines())


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        ("download.no-index='1'", {"package"}),
        (":env:.no-index='1'", {"--no-index package"}),
        (":env:.no-index='0'\nglobal.no-index='1'", {"package"}),
        ("global.index-url='file:///own'", {"package", "UV_DEFAULT_INDEX=file:///own"}),
        (r"install.find-links='\n/a\n/b'", {"package", "UV_FIND_LINKS=/a,/b"}),
        ("global.constraint='/a /b'", {"--constraint=/b --constraint=/a package"}),
        ("global.only-binary=':all:'", {"--only-binary=:all: package"}),
        ("global.cert='/own.pem'", {"package", "SSL_CERT_FILE=/own.pem"}),
        (
            "global.extra-index-url='file:///own'",
            {"package", "UV_EXTRA_INDEX_URL=file:///own", "UV_INDEX_STRATEGY=unsafe-best-match"},
        ),
    ],
)
def test_packages_come_from_where_pip_would_take_them(tmp_path, settings, told):
    assert told_to_uv(tmp_path, settings) == told


def test_an_index_that_is_set_for_uv_stays(tmp_path):
    told = told_to_uv(tmp_path, "global.index-url='file:///pip'", UV_DEFAULT_INDEX="file:///uv")

    assert told == {"package", "UV_DEFAULT_INDEX=file:///uv"}


def python_of(path, minor):
    """Write a Python that claims a version; the environments that it makes have a copy of it."""
    claim = f'"import sys; sys.version_info = 3, {minor}, 0; $2"'
    make_venv = 'rm -rf .venv && mkdir -p .venv/bin && cp "$0" .venv/bin/python'
    return program(path, f'[ "$1" = -c ] && exec "{sys.executable}" -c {claim}\n{make_venv}')


@pytest.mark.parametrize(
    ("existing", "named", "result"),
    [(None, 15, None), (None, 13, None), (13, 14, 14), (14, 15, 14)],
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
        assert ("needs Python 3.14" in done.stdout, own.exists()) == (True, False)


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
    )

    assert "apt-get install openjdk-25-jre-headless python3.14-venv\n" in done.stdout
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


def test_the_wheel_is_built_without_the_relays_python(tmp_path):
    program(tmp_path / "python3", 'echo "python3 $*"')
    program(tmp_path / "rm", "")
    words = shutil.which("sh"), ROOT / "tools/build_wheel.sh", "python3.14", "wheel"

    done = run(*words, folder=tmp_path, PATH=str(tmp_path))

    assert done.stdout.startswith("python3 -m pip wheel")


def test_the_clone_and_other_machines_have_the_same_overrides():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lines = (ROOT / "overrides.txt").read_text().splitlines()

    assert [x for x in lines if x[0] != "#"] == settings["tool"]["uv"]["override-dependencies"]
