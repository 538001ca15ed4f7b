"""What is installed is what is pinned, and the checker would say so if it were not."""

import tomllib
from importlib.metadata import Distribution, PathDistribution
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from zipfile import ZipFile

import pytest

ROOT = Path(__file__).resolve().parents[2]


def _load() -> ModuleType:
    spec = spec_from_file_location("check_dependencies", ROOT / "tools" / "check_dependencies.py")
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


CHECK = _load()


def test_every_pin_is_a_version() -> None:
    """The file names versions, no ranges, addresses or packages twice."""
    pinned, faults = CHECK.pins((ROOT / "constraints.txt").read_text())

    assert not faults
    assert len(pinned) > 100
    assert CHECK.pins("a==1\nA==2\nb>=1\nc @ https://x\n# d\n\n")[1] == [
        "constraints.txt:2: A is pinned twice",
        "constraints.txt:3: 'b>=1' is no name==version",
        "constraints.txt:4: 'c @ https://x' is no name==version",
    ]


@pytest.fixture
def package(tmp_path: Path) -> Distribution:
    """An installed package of one file."""
    info = tmp_path / "toy-1.0.dist-info"
    info.mkdir()
    (tmp_path / "toy.py").write_text("pass\n")
    (info / "METADATA").write_text("Name: toy\nVersion: 1.0\nLicense-Expression: MIT\n")
    digest = CHECK.base64.urlsafe_b64encode(CHECK.hashlib.sha256(b"pass\n").digest())
    (info / "RECORD").write_text(f"toy.py,sha256={digest.decode().rstrip('=')},5\n")
    return PathDistribution(info)


def test_faults_are_found(package: Distribution, tmp_path: Path) -> None:
    """Another version, another origin, another licence and another file each have a line."""
    info = tmp_path / "toy-1.0.dist-info"
    assert list(CHECK.faults_of(package, {"toy": "1.0"})) == []

    (tmp_path / "toy.py").write_text("evil\n")
    (info / "direct_url.json").write_text("{}")
    (info / "METADATA").write_text("Name: toy\nVersion: 1.0\nLicense: AGPL-3.0\n")

    assert list(CHECK.faults_of(PathDistribution(info), {"toy": "2.0"})) == [
        "toy 1.0: constraints.txt says 2.0",
        "toy 1.0: not from an index",
        "toy 1.0: licence AGPL-3.0",
        "toy 1.0: toy.py was changed",
    ]


def test_faults_of_crates_are_found() -> None:
    """The crates of Cargo.lock pass by their origin; another origin or licence has a line."""
    locked = tomllib.loads((CHECK.CRATE / "Cargo.lock").read_text())["package"]
    crates = [{"source": None, "license": "MIT OR Apache-2.0"} | each for each in locked]
    toy = {
        "name": "toy",
        "version": "1.0",
        "source": "git+file:///toy",
        "license": "MIT AND GPL-3.0",
    }

    assert [fault for crate in [*crates, toy] for fault in CHECK.faults_of_crate(crate)] == [
        "crate toy 1.0: not from the default registry",
        "crate toy 1.0: licence MIT AND GPL-3.0",
    ]


def test_a_patch_that_came_with_python_is_no_fault(
    package: Distribution, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any other change of the same file still is one."""
    monkeypatch.setattr(CHECK, "BUNDLED", tmp_path)
    with ZipFile(tmp_path / "toy-1.0-py3-none-any.whl", "w") as wheel:
        wheel.writestr("toy.py", "patched\n")
    (tmp_path / "toy.py").write_text("patched\n")
    assert list(CHECK.changed_files(package)) == []
    (tmp_path / "toy.py").write_text("evil\n")
    assert list(CHECK.changed_files(package)) == ["toy.py was changed"]


def certificate(body):
    return f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n"


OWN, PROXY, STRANGER = map(certificate, ("b3du", "cHJveHk=", "c3RyYW5nZXI="))


@pytest.mark.parametrize(
    ("name", "content", "store", "passes"),
    [
        ("ca.pem", OWN + "\n" + PROXY, "system.crt", True),
        ("ca.pem", OWN + STRANGER, "system.crt", False),
        ("ca.pem", OWN + PROXY + STRANGER, "system.crt", False),
        ("ca.pem", OWN + PROXY + "text", "system.crt", False),
        ("ca.pem", PROXY + OWN, "system.crt", False),
        ("ca.pem", OWN + STRANGER, "ca.pem", False),
        ("ca.py", OWN + PROXY, "system.crt", False),
    ],
)
def test_a_bundle_may_gain_only_what_the_system_trusts(
    package, tmp_path, monkeypatch, capsys, *, name, content, store, passes
):
    digest = CHECK.base64.urlsafe_b64encode(CHECK.hashlib.sha256(OWN.encode()).digest())
    record = f"{name},sha256={digest.decode().rstrip('=')},{len(OWN)}\n"
    (tmp_path / "toy-1.0.dist-info" / "RECORD").write_text(record)
    (tmp_path / name).write_text(content)
    (tmp_path / "system.crt").write_text(OWN + PROXY)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / store))

    assert list(CHECK.changed_files(package)) == ([] if passes else [f"{name} was changed"])
    assert ("trust store" in capsys.readouterr().out) == passes


def test_ci_runs_it() -> None:
    """`make lint` asks, `make test` lints, and CI runs `make test`."""
    lint = (ROOT / "Makefile").read_text().split("\nlint:")[1].split("\n\n")[0]
    assert "tools/check_dependencies.py" in lint
    assert "lint" in (ROOT / "Makefile").read_text().split("\ntest:")[1].split("##")[0].split()
    assert "\nmake test\n" in (ROOT / ".ci" / "run").read_text()
