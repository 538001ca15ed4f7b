"""Names the setting of a port that cannot be opened."""

from collections.abc import Iterator
from contextlib import contextmanager

from luxrelay.errors import LuxRelayError


@contextmanager
def named(section: str, key: str) -> Iterator[None]:
    """Say which key of the file asks for a port that cannot be opened, beside its address."""
    try:
        yield
    except LuxRelayError as error:
        if not error.code.endswith(".port"):
            raise
        where = f"{error.where}, [{section}] {key}"
        raise type(error)(error.what, where=where, hint=error.hint, code=error.code) from error
