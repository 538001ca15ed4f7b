"""The README and the examples of the last release.

The archive is ``git archive --format=tar.gz d3d46012 README.md examples``, so that a shallow clone
can run them.
"""

import tarfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

with tarfile.open(ROOT / "tests/compat/programs/d3d46012.tar.gz") as _archive:
    RELEASED = {each.name: _archive.extractfile(each).read() for each in _archive if each.isfile()}


def versions_of(name):
    """Return the text of a file as a test's parameter, and a differing release's as a long one."""
    current = (ROOT / name).read_text()
    released = RELEASED[name].decode()
    versions = [pytest.param(current, id="current")]
    if released != current:
        versions.append(pytest.param(released, id="released", marks=pytest.mark.long))
    return versions
