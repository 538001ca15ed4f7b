"""The options ``tokenFile`` and ``tokenVariable``, for the source and the sink.

No error repeats a path or a name, because a user may have put the token in its place.
"""

from __future__ import annotations

import os
import time
from functools import lru_cache
from pathlib import Path
from typing import Final

from luxrelay._model.tokens import is_token
from luxrelay._parsing.textfile import read_text
from luxrelay.errors import ArchiveArgumentError

_BYTES_MAX: Final = 64 * 1024
_FILES_MAX: Final = 256
_EMPTY_WAIT_S: Final = 5.0
"""A new Python worker has no last token, so it waits for a file that is being rewritten."""
_POLL_S: Final = 0.1
_MAKE_ONE: Final = "`luxrelay node token new` makes a token"


class TokenFile:
    """A file whose token may be replaced at any time."""

    def __init__(self, path: Path, where: str) -> None:
        self._path, self._where, self._last = path, where, ""

    def read(self) -> str:
        """Return its token, or the last one while it has none.

        Raises:
            ArchiveArgumentError: it has never had one.
        """
        try:
            self._last = _checked(self._text(), "tokenFile", self._where, _MAKE_ONE)
        except ArchiveArgumentError:
            if not self._last:
                raise
        return self._last

    def _text(self) -> str:
        until = time.monotonic() + _EMPTY_WAIT_S
        while True:
            try:
                text = read_text(self._path, _BYTES_MAX).strip()
            except OSError as error:
                what = f"tokenFile cannot be read: {error.strerror}"
                hint = "the file must be at this path on the driver and on every executor"
                raise ArchiveArgumentError(what, where=self._where, hint=hint) from None
            if text or self._last or time.monotonic() >= until:
                return text
            time.sleep(_POLL_S)


_shared = lru_cache(_FILES_MAX)(TokenFile)


def token_file(path: Path, where: str) -> TokenFile:
    """Return the reader of a file; the connections of one process share its last token."""
    return _shared(path.absolute(), where)


def variable_token(name: str, where: str) -> str:
    """Return the token in an environment variable; raises `ArchiveArgumentError`."""
    hint = "set it for the driver, and with spark.executorEnv.NAME for the executors"
    return _checked(os.environ.get(name, "").strip(), "the variable of tokenVariable", where, hint)


def _checked(text: str, origin: str, where: str, hint: str) -> str:
    if not is_token(text):
        what = f"{origin} has more than a token" if text else f"{origin} is empty"
        raise ArchiveArgumentError(what, where=where, hint=hint)
    return text
