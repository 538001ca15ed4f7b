"""The README and the examples of each release.

tests/compat/programs/RELEASE.tar.gz is ``git archive --format=tar.gz RELEASE README.md examples``,
so that a shallow clone can run them.
"""

import tarfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def files_of(path):
    """Return the files of an archive by name."""
    with tarfile.open(path) as archive:
        return {each.name: archive.extractfile(each).read() for each in archive if each.isfile()}


RELEASES = {
    path.name.partition(".")[0]: files_of(path)
    for path in sorted((ROOT / "tests/compat/programs").glob("*.tar.gz"))
}


def versions_of(name):
    """Return the text of a file as a test's parameter, and each released text as a long one."""
    released = {files[name].decode(): key for key, files in RELEASES.items() if name in files}
    return [
        pytest.param((ROOT / name).read_text(), id="current"),
        *(pytest.param(text, id=key, marks=pytest.mark.long) for text, key in released.items()),
    ]
