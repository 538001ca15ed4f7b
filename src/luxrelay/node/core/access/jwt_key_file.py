"""`JwtKeyFile`: the keys that are in force while an operator changes their file.

A file that can be read is in force, also when it has no key, so removing a key always ends its
tokens. A file that cannot be read says nothing about keys, and the last ones stay.

In a key file for ``HS256``, a secret may contain spaces only if it is the file's one secret, so
that a stray sentence cannot become a secret.
"""

import logging
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

from luxrelay.base.parsing.textfile import read_text
from luxrelay.errors import ConfigError
from luxrelay.node.core.access.jwt_keys import EXPECTED, KeySet, parse_keys
from luxrelay.node.core.access.tokens import RELOAD_S
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay.node.gateway"))

_FILE_BYTES_MAX: Final = 1024 * 1024
_REWRITE_MS: Final = 2_000
"""A file is empty while a program rewrites it in place; after this long, it is meant to be."""
NO_KEYS: Final = "the JWT key file has no usable key, so every JWT is refused"


def read_keys(path: Path, algorithm: str) -> KeySet:
    """Return the keys that a relay starts with; none if the file lists none.

    Raises:
        ConfigError: the file cannot be read, or has entries of which none fits the algorithm.

    """
    found = _read(path, algorithm)
    if found.skipped and not found.keys:
        raise _unusable("; ".join(found.skipped[:3]), path, algorithm)
    return found


def _read(path: Path, algorithm: str) -> KeySet:
    try:
        return parse_keys(read_text(path, _FILE_BYTES_MAX, private=algorithm == "HS256"), algorithm)
    except OSError as error:
        raise _unusable(str(error.strerror), path, algorithm) from None
    except ValueError as error:
        raise _unusable(str(error), path, algorithm) from None


def _unusable(why: str, path: Path, algorithm: str) -> ConfigError:
    form = "on each line" if algorithm == "HS256" else "as PEM, in a certificate or in a JWK Set"
    hint = f"gateway.jwt_algorithm is {algorithm}, which needs {EXPECTED[algorithm]} {form}"
    return ConfigError(f"the JWT key file cannot be used: {why}", where=str(path), hint=hint)


class JwtKeyFile:
    """Reads the file again when it has changed; thread-safe. ``clock`` is monotonic seconds.

    Raises:
        ConfigError: the file cannot be used.

    """

    def __init__(
        self, path: Path, algorithm: str, clock_ms: Callable[[], int], clock: Callable[[], float]
    ) -> None:
        self._path = path
        self._algorithm = algorithm
        self._clock_ms = clock_ms
        self._clock = clock
        self._lock = threading.Lock()
        self._looked = float("-inf")
        self._fault = ""
        self._stamp = self._look()
        self._use(read_keys(path, algorithm))

    def current(self) -> KeySet:
        """Return the keys in force."""
        with self._lock:
            if (now := self._clock()) - self._looked >= RELOAD_S:
                self._looked = now
                self._reload()
            return self._keys

    def trouble(self) -> str:
        """Return what an operator should know about the file; empty if nothing."""
        has_keys = bool(self.current().keys)
        return self._fault or ("" if has_keys else NO_KEYS)

    def _reload(self) -> None:
        # A failed read is repeated, because its cause may be the system's and not the file's.
        if (stamp := self._look()) == self._stamp and not self._fault:
            return
        if stamp and not stamp[0] and abs(self._clock_ms() - stamp[1] // 10**6) < _REWRITE_MS:
            return
        self._stamp = stamp
        try:
            self._use(_read(self._path, self._algorithm))
        except ConfigError as error:
            self._fault = f"{error.what}; the keys that were read last stay valid"

    def _use(self, keys: KeySet) -> None:
        self._keys, self._fault = keys, ""
        log(logging.INFO, "the JWT key file was read", keys=len(keys.digests))
        for entry in keys.skipped:
            log(logging.WARNING, "an entry of the JWT key file is skipped", entry=entry)

    def _look(self) -> tuple[int, ...]:
        try:
            found = self._path.stat()
        except OSError:
            return ()
        return found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino
