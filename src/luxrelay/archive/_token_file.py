"""Reads the file of the option ``tokenFile``, for the source and the sink."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from luxrelay._parsing.textfile import read_text
from luxrelay.errors import ArchiveArgumentError

_BYTES_MAX: Final = 16 * 1024


def read_token(path: Path, where: str) -> str:
    """Return the token; raises `ArchiveArgumentError`, without the path: it may be the token."""
    try:
        token = read_text(path, _BYTES_MAX).strip()
    except OSError as error:
        what = f"tokenFile cannot be read: {error.strerror}"
        hint = "the file must be at this path on the driver and on every executor"
        raise ArchiveArgumentError(what, where=where, hint=hint) from None
    if not (token and token.isascii() and token.isprintable()) or " " in token:
        what = "tokenFile has more than a token" if token else "tokenFile is empty"
        raise ArchiveArgumentError(
            what, where=where, hint="`luxrelay node token new` makes a token"
        )
    return token
