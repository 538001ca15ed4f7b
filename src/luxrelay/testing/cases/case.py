"""A case of a vector file, and the interface of a kind of vectors."""

from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

type Json = dict[str, Any]
"""A JSON object; byte strings in it are 0x hex in lower case."""


class Case(NamedTuple):
    """One test vector: its input and the expected answer."""

    name: str
    """What the case is about; unique in its file."""
    given: Json
    """The input."""
    expect: Json
    """The expected output, or the part of it that is known in advance."""


class VectorKind(Protocol):
    """A module of cases."""

    def files(self) -> Iterator[tuple[str, list[Case]]]:
        """Yield the name of each file, without its ending, and its cases."""

    def answer(self, given: Json) -> Json:
        """Return our answer; never raises on what `files` gives."""
