"""An upgrade in place over 0.5.0 keeps the files that the client's wheel has taken over."""

import io
import subprocess
import tarfile
from zipfile import ZipFile

import pytest

from .conftest import ROOT, build_wheels

RELEASE = "625272d3"
INSTALL = "install", "--no-deps", "--no-compile"


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    done = subprocess.run(["git", "archive", RELEASE], cwd=ROOT, capture_output=True, check=False)  # noqa: S607
    if done.returncode:
        pytest.skip(f"needs a clone with the commit {RELEASE}")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as packed:
        packed.extractall(folder, filter="data")
    return build_wheels(folder, folder / "dist")


def differences(environment, wheels):
    """Return the files that are missing, stale or left over."""
    expected = {}
    for wheel in wheels:
        with ZipFile(wheel) as files:
            expected |= {x: files.read(x) for x in files.namelist() if ".dist-info/" not in x}
    paths = (x for x in environment.packages.glob("*luxrelay/**/*") if x.is_file())
    found = {str(x.relative_to(environment.packages)): x.read_bytes() for x in paths}
    return sorted({name for name, _ in expected.items() ^ found.items()})


@pytest.mark.parametrize("order", [1, -1], ids=["client first", "relay first"])
def test_an_upgrade_and_a_rollback_leave_the_files_of_their_release(
    environment, released, wheels, order
):
    environment.pip(*INSTALL, *released)

    for wheel in wheels[::order]:
        environment.pip(*INSTALL, "--force-reinstall", wheel)
    assert not differences(environment, wheels)

    environment.pip("uninstall", "--yes", "luxrelay", "luxrelay-node")
    environment.pip(*INSTALL, *released)
    assert not differences(environment, released)


def test_the_manuals_command_upgrades_and_a_removed_relay_is_explained(
    environment, released, wheels
):
    assert (
        "`pip install --force-reinstall dist/*.whl`"
        in (ROOT / "docs/how-to/upgrade.md").read_text()
    )
    environment.pip(*INSTALL, *released)

    pinned = "--no-compile", "--constraint", ROOT / "constraints.txt"
    environment.pip("install", "--force-reinstall", *wheels, *pinned)

    assert not differences(environment, wheels)
    environment.run("-c", "import luxrelay.node.assembly, luxrelay.archive")

    environment.pip("uninstall", "--yes", "luxrelay-node")
    said = environment.run("-m", "luxrelay", "head", "--help", code=1)
    assert "--force-reinstall --no-deps" in said
    environment.pip(*INSTALL, "--force-reinstall", wheels[0])
    environment.run("-m", "luxrelay", "head", "--help")
