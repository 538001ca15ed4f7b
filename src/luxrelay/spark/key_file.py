"""Reads a signing key on the machine that runs a task, so that no plan has the key itself."""

import re
from pathlib import Path
from typing import Final

from luxrelay.bus import SigningKey
from luxrelay.errors import KeyFileError
from luxrelay.keyfile import needs_passphrase, read_key_file

EVERYWHERE: Final = "the file must be at this path on every executor"
PATH_CHARS_MAX: Final = 4_096


def path(value: str) -> str:
    """Parse the path of a file; raises `ValueError` with what it expects."""
    if not value or len(value) > PATH_CHARS_MAX or re.search(r"[\0\n]|-----BEGIN|://", value):
        raise ValueError("the path of a local file, not its content or a URI")
    return value


def read_key(file: str) -> SigningKey:
    """Return the key of a file; a missing file is not created, or each executor had its own.

    Raises:
        KeyFileError: the file is missing, open to others, encrypted or no key.

    """
    place = Path(file)
    try:
        encrypted = needs_passphrase(place)
    except KeyFileError as error:
        if isinstance(error.__cause__, OSError):
            error.hint = f"`luxrelay keys new` makes one; {EVERYWHERE}"
        raise
    if encrypted:
        hint = "a task cannot ask for it: give the job a key of its own, without a passphrase"
        raise KeyFileError("the key needs its passphrase", where=file, hint=hint)
    return read_key_file(place)
