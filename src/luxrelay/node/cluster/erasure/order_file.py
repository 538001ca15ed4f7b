"""The file of a relay's erasure orders, one a line.

It lies beside the store, so that it outlasts a repair and an import. The relay and `luxrelay node
erase` both append, under a lock. Operators copy it and delete bad lines, with any editor.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from luxrelay.base.os.files import locked, sync_folder, write_whole
from luxrelay.base.os.system import open_file
from luxrelay.base.parsing.textfile import NotTextError, to_utf8
from luxrelay.bus.erasure.erase_keys import orders_in_force, statement_of
from luxrelay.bus.erasure.orders import Order
from luxrelay.errors import BusArgumentError, InputError, NodeError

ORDERS_FILE: Final = "erasures.jsonl"
ORDERS_LOCK: Final = f".{ORDERS_FILE}.lock"
ERASE_KEY_FILE: Final = "erase.key"
"""Where `luxrelay cluster init` and `luxrelay dev` put the key that signs orders."""
_BYTES_MAX: Final = 2**31

FileStamp = tuple[int, int]
"""The size and the time of the last change; zeros without a file."""


class FileLines(NamedTuple):
    """The lines of the file of erasure orders, and the condition of its end."""

    lines: list[bytes]
    """The file's lines include the empty ones, so that each has its number."""
    is_torn: bool = False
    """An unreadable last line without an end follows, as after a crash."""
    is_plain: bool = True
    """Whether lines can be appended to its bytes."""


class OrderFile:
    """Reads, locks and appends to the file of a relay's erasure orders.

    Its methods block, and raise `NodeError`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    def stamp(self) -> FileStamp:
        """Return a value that changes with the file."""
        with self._faults(), suppress(FileNotFoundError):
            found = self.path.stat()
            return found.st_size, found.st_mtime_ns
        return 0, 0

    def read(self) -> FileLines:
        """Return the lines as UTF-8."""
        text = data = self._bytes()
        with suppress(NotTextError):  # a crash can leave NUL bytes; the other lines still count
            text = to_utf8(data)
        *lines, rest = (line.strip() for line in text.split(b"\n"))
        if rest and statement_of(rest):
            return FileLines([*lines, rest], is_plain=False)
        return FileLines(lines, bool(rest), text == data and data[-1:] in {b"", b"\n"})

    def orders(self) -> list[Order]:
        """Return the orders in force, for a command that has no list of keys.

        Raises:
            InputError: a line is unreadable or damaged.

        """
        try:
            return orders_in_force(to_utf8(self._bytes()).split(b"\n"), str(self.path))
        except NotTextError as error:
            what = f"the erasure orders cannot be read: {error.strerror}"
            raise InputError(what, where=str(self.path)) from error
        except BusArgumentError as error:
            raise InputError(error.what, where=error.where, hint=error.hint) from None

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other writers out, in this process and others."""
        with self._faults(), locked(self.path.with_name(ORDERS_LOCK)):
            yield

    def append(self, present: FileLines, lines: Sequence[bytes]) -> None:
        """Add lines durably, all or none, and drop a torn one; within `locked`."""
        if not present.is_plain:
            write_whole(self.path, (line + b"\n" for line in (*present.lines, *lines)))
            return
        with os.fdopen(open_file(self.path, os.O_RDWR | os.O_CREAT), "r+b", buffering=0) as file:
            size, rest = file.seek(0, os.SEEK_END), b"".join(line + b"\n" for line in lines)
            try:
                while rest:
                    rest = rest[file.write(rest) :]
                os.fsync(file.fileno())
            except OSError:  # a full disk must not leave half a line
                file.truncate(size)
                raise
        if not size:
            sync_folder(self.path.parent)

    def _bytes(self) -> bytes:
        with self._faults(), suppress(FileNotFoundError), self.path.open("rb") as file:
            return file.read(min(os.fstat(file.fileno()).st_size, _BYTES_MAX))
        return b""

    @contextmanager
    def _faults(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            what = f"cannot use the file of erasure orders: {error.strerror}"
            raise NodeError(what, where=str(self.path), code="store.io") from error
