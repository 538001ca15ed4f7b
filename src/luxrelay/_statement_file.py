"""The file of finality statements, as relays and the archive read it.

It holds one statement a line, in hex with or without 0x, the oldest first. Empty lines and lines
that begin with # are skipped.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from luxrelay._parsing.growing_file import GrowingFile
from luxrelay._parsing.wire import from_hex
from luxrelay.bus.finality import STATEMENT_BYTES_MAX, FinalityStatement
from luxrelay.errors import FinalityError

_LINE_BYTES_MAX: Final = 2 * STATEMENT_BYTES_MAX + 1024
"""The longest statement in hex, and room for white space."""


class StatementFile:
    """Follows the file while it grows, is emptied or is replaced; see `GrowingFile`."""

    def __init__(self, path: Path) -> None:
        self._file = GrowingFile(path, _LINE_BYTES_MAX)

    def new_statements(self) -> Iterator[tuple[int, FinalityStatement | str]]:
        """Yield the number of each new line, with its statement or the reason why it has none.

        Signatures are not checked. A statement may come twice.

        Raises:
            OSError: the file cannot be read.
        """
        for number, line, ended in self._file.new_lines():
            for text in map(bytes.strip, line.split(b"\r")):
                if not text or text.startswith(b"#"):
                    continue
                try:
                    yield number, FinalityStatement.decode(from_hex(text.decode("ascii")))
                except FinalityError as error:
                    if ended:  # otherwise the line may still be being written
                        yield number, error.what
                except ValueError:
                    if ended:
                        yield number, "the line is not hex"
