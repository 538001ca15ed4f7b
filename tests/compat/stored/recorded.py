"""The releases that have a fixture."""

import pytest

RELEASES = (
    "482efbd",
    "ba98f2a9",
    "e2253339",
    "f31dd203",
    "5c3ce7e3",
    "72fc6e31",
    "625272d3",
    "e0d429f9",
    "68c428c2",
    "4631d4eb",
    "d3d46012",
)
"""The oldest first."""


def releases_since(first):
    """Return a release and all later ones."""
    return RELEASES[RELEASES.index(first) :]


def stored_since(first):
    """Return the mark that runs a test on the fixtures of a release and the later ones."""
    return pytest.mark.parametrize("stored", releases_since(first), indirect=True)
