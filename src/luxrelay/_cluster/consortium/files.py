"""`RosterFiles`: the roster that a configuration names, and the newest version, in the data folder.

The configured file says at each start whose signature counts. The relay never writes it.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Final

from luxrelay._cluster.consortium.roster import Roster, read_roster
from luxrelay._os.files import write_whole
from luxrelay.errors import ConfigError

SAVED_ROSTER: Final = "newest.roster"
_JOIN: Final = (
    "send the steward what `luxrelay node id --config FILE --address` prints, and save the "
    "roster that comes back under this name"
)
_REPLACE: Final = "copy the steward's newest roster over it"


class RosterFiles:
    """Reads both files; its methods block, and any thread may call them.

    Raises:
        ConfigError: a file cannot be read. Without the saved one, removed members could return.

    """

    def __init__(self, configured: Path, data_dir: Path) -> None:
        self.configured, self._path = configured, data_dir / SAVED_ROSTER
        self._lock = threading.Lock()
        self._saved: Roster | None = None
        self.at_start = self.read()
        """The newer of the two."""
        if self._path.exists():
            try:
                saved = read_roster(self._path, _REPLACE)
            except ConfigError as error:
                hint = error.hint if "format version" in error.what else _REPLACE
                raise ConfigError(error.what, where=error.where, hint=hint) from error
            if saved.is_version_of(self.at_start) and saved.rank >= self.at_start.rank:
                self.at_start = self._saved = saved

    def read(self) -> Roster:
        """Return what the configured file has now; raises `ConfigError`."""
        return read_roster(self.configured, _JOIN)

    def save(self, roster: Roster) -> None:
        """Save a version unless it or a newer one is saved; raises `OSError`."""
        with self._lock:
            if self._saved is None or roster.rank > self._saved.rank:
                write_whole(self._path, roster.encoded)
                self._saved = roster
