"""`DamageRecord`: the first sign of damage in a store, kept in a file beside its database.

A restart must not hide it, and it does not heal: what the damaged block held is unknown,
and the disk may spoil more. Only a repair, which makes a new store, ends it.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from luxrelay.base.os.files import read_bounded, write_whole
from luxrelay.errors import StoreError

DAMAGE: Final = "luxrelay-damage"
_CHARACTERS_MAX: Final = 500
_UNREADABLE: Final = "Input/output error"
"""The system's words for a sector that the disk cannot read, which RocksDB passes on."""


class DamageRecord:
    """Records the first damage; thread-safe, and with ``read_only`` nothing is written."""

    def __init__(self, folder: Path, *, read_only: bool) -> None:
        self._path = folder / DAMAGE
        self._read_only = read_only
        self.text = ""
        """The description of the first damage; empty if none was found."""
        try:
            saved = read_bounded(self._path, 4 * _CHARACTERS_MAX)
            self.text = saved.decode(errors="replace") or "damage was found earlier"
        except FileNotFoundError:
            pass
        except OSError as error:
            self.text = f"the record of earlier damage cannot be read: {error.strerror}"

    def note(self, error: StoreError, *, reading: bool = False) -> None:
        """Record an error if it shows damage; a failed write alone loses nothing stored."""
        if self.text or not (
            error.code == "store.corrupt" or (reading and _UNREADABLE in error.what)
        ):
            return
        self.text = error.what[:_CHARACTERS_MAX]
        if not self._read_only:
            with suppress(OSError):  # the background check finds it again after a restart
                write_whole(self._path, self.text.encode(errors="replace"))
