"""Remembers from run to run what a relay has said of itself, for the time when it is down.

A scheduled job is a new process each time, and knows a relay that does not answer only by its
address. Without a record, or a folder for it, such a relay counts as a stranger.
"""

import hashlib
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from luxrelay.base.os.files import write_whole
from luxrelay.client.state.saved_sequence import state_folder

FILES_MAX: Final = 1_024
"""Beyond this many files the oldest are deleted."""
_BYTES_MAX: Final = 256
_FIRM_BYTES_MAX: Final = 256 * 1024
"""A firm's record has the limits of its roster."""


def path_of(subfolder: str, address: str, suffix: str) -> Path:
    """Return the file for one fact about an address; raise `OSError` if there can be none."""
    if (folder := state_folder()) is None:
        raise FileNotFoundError("this user has no home folder")
    digest = hashlib.sha256(address.encode(errors="replace")).hexdigest()
    return folder / subfolder / f"{digest}.{suffix}"


class KnownRelays:
    """One fact about each relay, by the address at which the user lists it.

    The address of a ``group`` is followed by its topic and name.
    """

    def __init__(self, fact: Literal["peer-id", "firm", "group"]) -> None:
        self._fact = fact
        # Groups have a folder of their own, so that many of them evict no relay's record.
        self._folder = "groups" if fact == "group" else "relays"

    def recall(self, address: str) -> str:
        """Return what the relay has said last, or an empty text."""
        try:
            return self._path_of(address).read_bytes().decode()
        except OSError, ValueError:
            return ""

    def remember(self, address: str, said: str) -> None:
        """Save what the relay says now; an empty text withdraws the record."""
        data = said.encode(errors="replace")
        data = (
            data if len(data) <= (_FIRM_BYTES_MAX if self._fact == "firm" else _BYTES_MAX) else b""
        )
        if data.decode() == self.recall(address):
            return
        with suppress(OSError):
            (path := self._path_of(address)).parent.mkdir(0o700, parents=True, exist_ok=True)
            write_whole(path, data)
            for old in sorted(path.parent.iterdir(), key=lambda x: x.stat().st_mtime)[:-FILES_MAX]:
                old.unlink()

    def _path_of(self, address: str) -> Path:
        return path_of(self._folder, address, self._fact)
