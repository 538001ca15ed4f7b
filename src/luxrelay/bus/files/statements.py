"""The file of finality statements, as relays and the archive read it.

It holds one statement a line, in hex with or without 0x, the oldest first. Empty lines and lines
that begin with # are skipped.

A file can be emptied or replaced before a reader has seen all of it. The only trace is that a
signer's numbers jump from one file to the next, so readers save each signer's last number. Within
a file a signer may skip numbers.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from luxrelay.base.parsing.growing_file import GrowingFile
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.finality import STATEMENT_BYTES_MAX, FinalityStatement
from luxrelay.errors import FinalityError

NUMBER_PREFIX: Final = b"finality/"
"""Begins the keys under which a relay's store keeps each signer's last number."""
_LINE_BYTES_MAX: Final = 2 * STATEMENT_BYTES_MAX + 1024
"""The longest statement in hex, and room for white space."""


class StatementFile:
    """Follows the file while it grows, is emptied or is replaced; see `GrowingFile`.

    Args:
        path: The file.
        last_numbers: What an earlier reader had in `last_numbers`.
    """

    def __init__(self, path: Path, last_numbers: Mapping[bytes, int] | None = None) -> None:
        self._path, self._file = path, GrowingFile(path, _LINE_BYTES_MAX)
        self.last_numbers = dict(last_numbers or {})
        """Maps each signer to the number of the statement that was applied last."""
        self._signers_in_file: set[bytes] = set()
        self._cut_line = 0

    @property
    def cut_line(self) -> int:
        """The number of the last line if it has no end and is no statement so far, or else 0."""
        return self._cut_line if self._file.is_mid_line else 0

    def note_repeat(self, statement: FinalityStatement) -> None:
        """Record that this file has a statement that was applied from an earlier one."""
        self._signers_in_file.add(statement.signer)

    def note_applied(self, statement: FinalityStatement) -> str:
        """Record a valid statement; return a warning if those before it may have been missed."""
        signer, number = statement.signer, statement.number
        last = self.last_numbers.get(signer, number)
        is_first = signer not in self._signers_in_file
        self._signers_in_file.add(signer)
        self.last_numbers[signer] = number
        if not is_first or number <= last + 1:
            return ""
        return (
            f"finality statements may have been missed: those of the key {signer.hex()[:16]} begin "
            f"at number {number} in {self._path}, and the last one read before was number {last}"
        )

    def new_statements(self) -> Iterator[tuple[int, FinalityStatement | str]]:
        """Yield the number of each new line, with its statement or the reason why it has none.

        Signatures are not checked. A statement may come twice.

        Raises:
            OSError: the file cannot be read.
        """
        for number, line, ended in self._file.new_lines():
            self._cut_line = 0
            if number == 1:
                self._signers_in_file.clear()
            for text in map(bytes.strip, line.split(b"\r")):
                if not text or text.startswith(b"#"):
                    continue
                found = _decode(text)
                if ended or not isinstance(found, str):
                    yield number, found
                else:  # the line may still be being written
                    self._cut_line = number


def _decode(text: bytes) -> FinalityStatement | str:
    try:
        return FinalityStatement.decode(from_hex(text.decode("ascii")))
    except FinalityError as error:
        return error.what
    except ValueError:
        return "the line is not hex"
