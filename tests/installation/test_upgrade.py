"""An upgrade in place by the changelog's steps leaves the files of this release, and no others."""

import io
import subprocess
import tarfile
from zipfile import ZipFile

import pytest

from .conftest import ROOT, build_wheels

RELEASE = "68c428c2"
INSTALL = "install", "--no-deps", "--no-compile"


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    done = subprocess.run(["git", "archive", RELEASE], cwd=ROOT, capture_output=True, check=False)  # noqa: S607
    if done.returncode:
        pytest.skip(f"needs a clone with the commit {RELEASE}")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as packed:
        packed.extractall(folder, filter="data")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LUXRELAY_PORTABLE_BUILD", "1")
        return build_wheels(folder / "dist", folder, folder / "packaging/node")


def differences(environment, wheels):
    """Return the files that are missing, stale or left over."""
    expected = {}
    for wheel in wheels:
        with ZipFile(wheel) as files:
            expected |= {x: files.read(x) for x in files.namelist() if ".dist-info/" not in x}
    paths = (x for x in environment.packages.glob("*luxrelay/**/*") if x.is_file())
    found = {str(x.relative_to(environment.packages)): x.read_bytes() for x in paths}
    return sorted({name for name, _ in expected.items() ^ found.items()})


def test_an_upgrade_and_a_rollback_leave_the_files_of_their_release(environment, released, wheel):
    environment.pip(*INSTALL, *released)

    environment.pip("uninstall", "--yes", "luxrelay", "luxrelay-node")
    environment.pip(*INSTALL, f"{wheel}[node]")
    assert not differences(environment, [wheel])

    environment.pip("uninstall", "--yes", "luxrelay")
    environment.pip(*INSTALL, *released)
    assert not differences(environment, released)
