"""Checks of values from a file: each returns what was expected, or None if the value is valid."""

import re
from collections.abc import Callable
from typing import Any

Check = Callable[[Any], str | None]


def text(minimum: int = 1, maximum: int = 4096) -> Check:
    """Return a check for text of a length, without NUL."""

    def check(value: Any) -> str | None:
        fits = isinstance(value, str) and minimum <= len(value) <= maximum and "\0" not in value
        return None if fits else f"text of {minimum} to {maximum} characters, none of them NUL"

    return check


def match(pattern: str, words: str) -> Check:
    """Return a check for text that a pattern matches; ``words`` say what was expected."""
    compiled = re.compile(pattern)

    def check(value: Any) -> str | None:
        return None if isinstance(value, str) and compiled.fullmatch(value) else words

    return check


def whole(minimum: int, maximum: int) -> Check:
    """Return a check for a whole number, both bounds included."""

    def check(value: Any) -> str | None:
        fits = isinstance(value, int) and not isinstance(value, bool) and value in span
        return None if fits else f"a whole number from {minimum:,} to {maximum:,}"

    span = range(minimum, maximum + 1)
    return check


def boolean(value: Any) -> str | None:
    """Check for true or false."""
    return None if isinstance(value, bool) else "true or false"


def one_of(*choices: str) -> Check:
    """Return a check for one of some words."""

    def check(value: Any) -> str | None:
        return None if value in choices else "one of " + ", ".join(repr(c) for c in choices)

    return check


def list_of(inner: Check, maximum: int) -> Check:
    """Return a check for a list without repetition, each entry checked by ``inner``."""

    def check(value: Any) -> str | None:
        if not isinstance(value, list) or len(value) > maximum:
            return f"a list of at most {maximum} entries"
        for entry in value:
            expected = inner(entry)
            if expected is not None:
                return f"a list whose entries are {expected}"
        return None if len(set(value)) == len(value) else "a list that names each entry once"

    return check
