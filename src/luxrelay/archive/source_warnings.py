"""Shows the application what the source has warned of in Spark's Python workers.

Their standard error is that of the JVM, which a session writes to a file.
"""

import logging
import os
import threading
from pathlib import Path
from typing import Final

_PREFIX: Final = b"source luxrelay: "
_EVERY_S: Final = 0.2
_LINE_BYTES_MAX: Final = 64 * 1024


class SourceWarnings:
    """Follows Spark's log from its present end, and logs the source's lines in this process."""

    def __init__(self, log: Path) -> None:
        self._file = log.open("rb")
        self._file.seek(0, os.SEEK_END)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="luxrelay-warnings", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Log the remaining lines."""
        self._closed.set()
        self._thread.join()

    def _follow(self) -> None:
        line, is_last = b"", False
        with self._file:
            while not is_last:
                is_last = self._closed.wait(_EVERY_S)
                while part := self._file.readline(_LINE_BYTES_MAX):
                    line = (line + part)[-_LINE_BYTES_MAX:]
                    if line.endswith(b"\n"):
                        _show(line)
                        line = b""


def _show(line: bytes) -> None:
    # An error's traceback has these words too, but never at the start of a line.
    if line.startswith(_PREFIX):
        text = line.decode(errors="replace").rstrip()
        logging.getLogger("luxrelay.archive").warning("%s", text)
