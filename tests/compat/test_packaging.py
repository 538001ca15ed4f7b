"""The wheel has the whole source, and asks no index for a package of our name."""

import subprocess
import sys
import tarfile
from email import message_from_bytes
from pathlib import Path
from zipfile import ZipFile

import pytest
from packaging.requirements import Requirement

from luxrelay.base.os.installation import install_command

pytestmark = pytest.mark.slow
ROOT = Path(__file__).resolve().parents[2]


def build(kind, source, out):
    """Call the build backend as pip does, and return the artifact."""
    code = f"import sys, hatchling.build; print(hatchling.build.build_{kind}(sys.argv[1]))"
    name = subprocess.check_output([sys.executable, "-c", code, out], cwd=source, text=True)
    return out / name.strip()


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    return build("wheel", ROOT, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def metadata(wheel):
    with ZipFile(wheel) as files:
        (name,) = (each for each in files.namelist() if each.endswith("/METADATA"))
        return message_from_bytes(files.read(name))


def required(metadata, extra, python="3.14"):
    environment = {"extra": extra, "python_version": python}
    every = map(Requirement, metadata.get_all("Requires-Dist"))
    return {each.name for each in every if not each.marker or each.marker.evaluate(environment)}


@pytest.mark.parametrize("extra", ["node", "archive", "connect", "dev", "plots", "traces"])
def test_these_extras_bring_the_relays_libraries(metadata, extra):
    """Not by our own name, which an index could offer to pip."""
    assert {"libp2p", "rocksdict"} <= required(metadata, extra)
    assert "luxrelay" not in required(metadata, extra)


@pytest.mark.parametrize("extra", ["", "spark", "delta", "kzg", "completion"])
def test_the_other_extras_do_not(metadata, extra):
    assert not {"libp2p", "rocksdict", "pyspark"} & required(metadata, extra)


def test_python_3_15_is_not_asked_for_rocksdict(metadata):
    assert "rocksdict" not in required(metadata, "node", "3.15")


def test_the_hint_names_uv_for_just_the_extras_with_libp2p(metadata):
    for extra in metadata.get_all("Provides-Extra"):
        with_uv = install_command(f"luxrelay[{extra}]").endswith(
            f"uv pip install -c constraints.txt '.[{extra}]'"
        )
        assert with_uv == ("libp2p" in required(metadata, extra)), extra


def test_no_public_index_can_have_the_version(metadata):
    assert metadata["Version"].endswith("+src")


def test_the_sdist_gives_the_wheel_of_the_checkout(wheel, tmp_path):
    with tarfile.open(build("sdist", ROOT, tmp_path)) as sdist:
        sdist.extractall(tmp_path / "unpacked", filter="data")
    (unpacked,) = (tmp_path / "unpacked").iterdir()

    assert build("wheel", unpacked, tmp_path).read_bytes() == wheel.read_bytes()
