"""The options ``tokenFile`` and ``tokenVariable``, for the source and the sink.

No error repeats a path or a name, because a user may have put the token in its place.
"""

import logging
import math
import os
import re
import time
from functools import lru_cache
from pathlib import Path
from typing import Final

from luxrelay.base.parsing.textfile import read_text
from luxrelay.bus.model.tokens import is_token
from luxrelay.errors import ArchiveArgumentError

_BYTES_MAX: Final = 64 * 1024
_FILES_MAX: Final = 256
_REWRITE_S: Final = 5.0
"""How long a rewrite may take. A new Python worker has no last token, and waits as long."""
_POLL_S: Final = 0.1
_MAKE_ONE: Final = "`luxrelay node token new` makes a token"
_REDACTED: Final = re.compile(r"secret|password|token|access[.]?key", re.IGNORECASE)
"""The default of ``spark.redaction.regex``: the names of settings whose values Spark hides."""


class TokenFileReader:
    """A file whose token may be replaced at any time."""

    def __init__(self, path: Path, where: str) -> None:
        self._path, self._where, self._last = path, where, ""
        self._warn_at: float | None = None
        """None while the file has a token."""

    def read(self) -> str:
        """Return its token, or the last one while it has none.

        Raises:
            ArchiveArgumentError: it has never had one.
        """
        until = time.monotonic() + _REWRITE_S
        while True:
            try:
                self._last, self._warn_at = self._token(), None
            except ArchiveArgumentError as error:
                if self._last:
                    self._warn_if_lasting(error)
                elif time.monotonic() >= until:
                    raise
            if self._last:
                return self._last
            time.sleep(_POLL_S)

    def _token(self) -> str:
        try:
            text = read_text(self._path, _BYTES_MAX).strip()
        except OSError as error:
            what = f"tokenFile cannot be read: {error.strerror}"
            hint = "the file must be at this path on the driver and on every executor"
            raise ArchiveArgumentError(what, where=self._where, hint=hint) from None
        return _checked(text, "tokenFile", self._where, _MAKE_ONE)

    def _warn_if_lasting(self, error: ArchiveArgumentError) -> None:
        if self._warn_at is None:
            self._warn_at = time.monotonic() + _REWRITE_S
        if time.monotonic() >= self._warn_at:
            self._warn_at = math.inf
            words = "%s: %s; its last token stays in use"
            logging.getLogger("luxrelay.archive").warning(words, self._where, error.what)


_shared = lru_cache(_FILES_MAX)(TokenFileReader)


def token_file(path: Path, where: str) -> TokenFileReader:
    """Return the reader of a file; the connections of one process share its last token."""
    return _shared(path.absolute(), where)


def variable_token(name: str, where: str) -> str:
    """Return the token in an environment variable; raises `ArchiveArgumentError`."""
    # A Python worker cannot see how its variables were set, so this holds for all of them.
    if not _REDACTED.search(name):
        raise ArchiveArgumentError(
            "the name in tokenVariable must contain TOKEN",
            where=where,
            hint="rename the variable: Spark shows other spark.executorEnv settings in its UI and"
            " event log",
        )
    hint = "set it for the driver, and with spark.executorEnv.NAME for the executors"
    return _checked(os.environ.get(name, "").strip(), "the variable of tokenVariable", where, hint)


def _checked(text: str, origin: str, where: str, hint: str) -> str:
    if not is_token(text):
        what = f"{origin} has more than a token" if text else f"{origin} is empty"
        raise ArchiveArgumentError(what, where=where, hint=hint)
    return text
