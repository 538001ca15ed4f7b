"""The file of a relay's erasure orders: one a line, and only ever appended to.

It lies beside the store, so that it outlasts a repair and an import. The relay and `luxrelay node
erase` both append, under a lock.
"""

from __future__ import annotations

import os
from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from luxrelay._os.files import locked, sync_folder
from luxrelay._os.system import open_file
from luxrelay.bus._erasure import Order
from luxrelay.errors import NodeError

ORDERS_FILE: Final = "erasures.jsonl"
ORDERS_LOCK: Final = f".{ORDERS_FILE}.lock"
ERASE_KEY_FILE: Final = "erase.key"
"""Where `luxrelay cluster init` and `luxrelay dev` put the key that signs orders."""
_BYTES_MAX: Final = 2**31


class OrderFile:
    """Its methods block, and raise `NodeError`."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def stamp(self) -> tuple[int, int]:
        """Return which file it is and its size; zeros without one."""
        try:
            found = self.path.stat()
        except FileNotFoundError:
            return 0, 0
        except OSError as error:
            raise self._fault(error) from error
        return found.st_ino, found.st_size

    def read(self, offset: int = 0) -> list[bytes]:
        """Return the lines from an offset on, without one that a crash has cut off."""
        if self.stamp()[1] <= offset:
            return []
        try:
            with self.path.open("rb") as file:
                file.seek(offset)
                *lines, rest = file.read(_BYTES_MAX).removeprefix(BOM_UTF8).split(b"\n")
        except OSError as error:
            raise self._fault(error) from error
        return [line.strip() for line in (*lines, rest * _is_order(rest)) if line.strip()]

    def orders(self) -> list[Order]:
        """Return the orders, unverified; other lines are left out."""
        return [Order.decode(line) for line in self.read() if _is_order(line)]

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other writers out, in this process and others."""
        try:
            with locked(self.path.with_name(ORDERS_LOCK)):
                yield
        except OSError as error:
            raise self._fault(error) from error

    def append(self, lines: Sequence[bytes]) -> None:
        """End or drop an unfinished last line, and add lines durably; within `locked`."""
        with os.fdopen(open_file(self.path, os.O_RDWR | os.O_CREAT), "r+b") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - 2**16))
            if rest := file.read().rpartition(b"\n")[2]:
                if _is_order(rest):
                    file.write(b"\n")
                else:
                    file.truncate(file.seek(size - len(rest)))
            file.writelines(line + b"\n" for line in lines)
            file.flush()
            os.fsync(file.fileno())
        if not size:
            sync_folder(self.path.parent)

    def _fault(self, error: OSError) -> NodeError:
        what = f"cannot use the file of erasure orders: {error.strerror}"
        return NodeError(what, where=str(self.path), code="store.io")


def _is_order(line: bytes) -> bool:
    with suppress(ValueError):
        return bool(Order.decode(line.removeprefix(BOM_UTF8)))
    return False
