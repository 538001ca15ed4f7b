"""Keeps the corrected end of a micro-batch (`replay`) until the checkpoint has it.

Only the next batch can save it there, and the query may end first. Spark tells a Python source
nothing of its checkpoint's location. So the correction is a file in the driver's state folder,
written before the batch runs and named by the hash of the offset that Spark has logged. That offset
has the relays' clock, so no other query of the same relays has an equal one.
"""

import hashlib
import json
import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from luxrelay.base.os.files import write_whole
from luxrelay.client.state.saved_sequence import state_folder
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.offsets import Offsets, beside, described

FILES_MAX: Final = 256
"""A query that never runs again leaves its file; beyond this number the oldest are deleted."""
_LOG: Final = logging.getLogger("luxrelay.archive")


class Corrections:
    """The correction of one query; a query has at most one at a time."""

    def __init__(self, relays: Sequence[str]) -> None:
        self._relays = relays
        self._logged: Offsets | None = None
        self._right: Position | None = None

    def of(self, logged: Offsets) -> Position | None:
        """Return the correction of the newest offset in the checkpoint, if it has one."""
        if self._logged is None:
            self._logged, self._right = logged, _load(logged, self._relays)
        elif self._right and logged != self._logged:  # the newer offset includes it
            with suppress(OSError):
                _path_of(self._logged).unlink()
            self._right = None
        return self._right

    def save(self, logged: Offsets, right: Position) -> None:
        """Keep the correction of an offset, and warn of what its batch leaves out."""
        self._logged, self._right = logged, right
        if holes := beside(right.owed, Position.parse(logged).owed):
            text = "source luxrelay: a planned micro-batch goes without %s, which no relay has now"
            _LOG.warning(text, described(holes))
        # A server of the base protocol states no time. Two queries could then have equal offsets,
        # and take each other's file.
        if not right.complete_ms:
            return
        try:
            (path := _path_of(logged)).parent.mkdir(0o700, parents=True, exist_ok=True)
            write_whole(
                path, json.dumps({"relays": self._relays, "offset": right.offset()}).encode()
            )
        except OSError as error:
            _LOG.warning(
                "source luxrelay: if the query ends after this micro-batch, it forgets what the"
                " batch lacks: %s; set XDG_STATE_HOME to a writable folder",
                error,
            )
            return
        with suppress(OSError):  # another query may be deleting them too
            for old in sorted(path.parent.iterdir(), key=lambda x: x.stat().st_mtime)[:-FILES_MAX]:
                old.unlink()


def _load(logged: Offsets, relays: Sequence[str]) -> Position | None:
    try:
        saved = json.loads(_path_of(logged).read_bytes())
        return Position.parse(dict(saved["offset"])) if {*relays} & {*saved["relays"]} else None
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError, ValueError, TypeError, KeyError, ArchiveArgumentError:
        _LOG.warning("source luxrelay: %s cannot be read; rows may be missing", _path_of(logged))
        return None


def _path_of(logged: Offsets) -> Path:
    if (folder := state_folder()) is None:
        raise FileNotFoundError("this user has no home folder")
    digest = hashlib.sha256(json.dumps(logged, sort_keys=True).encode()).hexdigest()
    return folder / "spark" / f"{digest}.json"
