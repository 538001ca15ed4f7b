"""Keeps what is known of a logged micro-batch (`replay`) until the checkpoint has it.

That is its corrected end, and the rows that its tasks may have gone without.
Only the next batch can save it there, and the query may end first. Spark tells a Python source
nothing of its checkpoint's location. So each is a file in the driver's state folder,
written before the batch runs and named by the hash of the offset that Spark has logged. That offset
has the relays' clock, so no other query of the same relays has an equal one.
"""

import hashlib
import json
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os.files import write_whole
from luxrelay.client.state.saved_sequence import state_folder
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.ledger.replay import UncheckedRows
from luxrelay.spark.source.offsets import Offsets, Span, beside, described

FILES_MAX: Final = 256
"""A query that never runs again leaves its file; beyond this number the oldest are deleted."""
_CORRECTION: Final = ".json"
_UNCHECKED: Final = ".unchecked.json"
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
            self._logged, self._right = logged, _load(logged, _CORRECTION, self._parse)
        elif self._right and logged != self._logged:  # the newer offset includes it
            with suppress(OSError):
                _path_of(self._logged, _CORRECTION).unlink()
            self._right = None
        return self._right

    def save(self, logged: Offsets, right: Position) -> None:
        """Keep the correction of an offset, and warn of what its batch leaves out."""
        self._logged, self._right = logged, right
        if holes := beside(right.owed, Position.parse(logged).owed):
            text = "source luxrelay: a planned micro-batch goes without %s, which no relay has now"
            _LOG.warning(text, described(holes))
        _save(logged, _CORRECTION, {"relays": self._relays, "offset": right.offset()})

    def _parse(self, saved: Mapping[str, Any]) -> Position | None:
        is_own = not {*self._relays}.isdisjoint(saved["relays"])
        return Position.parse(dict(saved["offset"])) if is_own else None


class UncheckedFile:
    """The unchecked rows of one query."""

    def __init__(self) -> None:
        self._rows: UncheckedRows | None = None
        self._logged: Offsets | None = None
        """The offset that names their file, if they have one."""
        self._has_failed = False

    def load(self, *logged: Offsets) -> UncheckedRows:
        """Return the unchecked rows that an earlier run has left under one of some offsets."""
        if self._rows is None:
            found = ((x, rows) for x in logged if (rows := _load(x, _UNCHECKED, _parse_rows)))
            self._logged, self._rows = next(found, (None, UncheckedRows()))
        return self._rows

    def save(self, logged: Offsets, rows: UncheckedRows) -> None:
        """Replace the saved unchecked rows, under the newest offset in the checkpoint."""
        former = self._logged
        if rows == self._rows and former in (None, logged):
            return
        self._rows, self._logged = rows, logged if rows.spans else None
        if rows.spans:
            self._has_failed = not _save(
                logged, _UNCHECKED, _rows_json(rows), is_quiet=self._has_failed
            )
        if former not in (None, self._logged):
            with suppress(OSError):
                _path_of(former, _UNCHECKED).unlink()


def _rows_json(rows: UncheckedRows) -> dict[str, object]:
    spans, cut = ([(x.hex(), *ends) for x, *ends in each] for each in (rows.spans, rows.cut))
    return {"spans": spans, "cut": cut, "expiry_ms": rows.expiry_ms, "period": rows.period}


def _parse_rows(saved: Mapping[str, Any]) -> UncheckedRows:
    spans, cut = (
        [Span(bytes.fromhex(lane), int(first), int(last)) for lane, first, last in saved[name]]
        for name in ("spans", "cut")
    )
    expiry_ms = {lane: int(time_ms) for lane, time_ms in dict(saved["expiry_ms"]).items()}
    since_ms, until_ms = map(int, saved["period"])
    return UncheckedRows(spans, cut, expiry_ms, (since_ms, until_ms))


def _save(
    logged: Offsets, suffix: str, value: Mapping[str, object], *, is_quiet: bool = False
) -> bool:
    """Write a file of an offset; return False, with a warning, if the folder refuses it."""
    # A server of the base protocol states no time. Two queries could then have equal offsets,
    # and take each other's file.
    if not logged.get("complete"):
        return True
    try:
        (path := _path_of(logged, suffix)).parent.mkdir(0o700, parents=True, exist_ok=True)
        write_whole(path, json.dumps(value).encode())
    except OSError as error:
        _LOG.log(
            logging.DEBUG if is_quiet else logging.WARNING,
            "source luxrelay: if the query ends after this micro-batch, it forgets what the"
            " batch lacks: %s; set XDG_STATE_HOME to a writable folder",
            error,
        )
        return False
    with suppress(OSError):  # another query may be deleting them too
        for old in sorted(path.parent.iterdir(), key=lambda x: x.stat().st_mtime)[:-FILES_MAX]:
            old.unlink()
    return True


def _load[ValueT](
    logged: Offsets, suffix: str, parse: Callable[[Mapping[str, Any]], ValueT]
) -> ValueT | None:
    try:
        return parse(json.loads(_path_of(logged, suffix).read_bytes()))
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError, ValueError, TypeError, KeyError, ArchiveArgumentError:
        path = _path_of(logged, suffix)
        _LOG.warning("source luxrelay: %s cannot be read; rows may be missing", path)
        return None


def _path_of(logged: Offsets, suffix: str) -> Path:
    if (folder := state_folder()) is None:
        raise FileNotFoundError("this user has no home folder")
    digest = hashlib.sha256(json.dumps(logged, sort_keys=True).encode()).hexdigest()
    return folder / "spark" / f"{digest}{suffix}"
