"""`RosterFiles`: the roster that a configuration names, and the newest version, in the data folder.

The configured file says at each start whose signature counts. The relay never writes it.
While a roster has several branches, a second file beside it has them all.
A spare folder outlasts the data folder, and gets a copy of the newest.
"""

import json
import logging
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import read_bounded, write_whole
from luxrelay.base.parsing.text import parse_json
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import ConfigError
from luxrelay.node.cluster.consortium.branches import BRANCHES_MAX, SEPARATOR, RosterBranches
from luxrelay.node.cluster.consortium.roster import BYTES_MAX, Roster, read_roster
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay._cluster.consortium.versions"))

SAVED_ROSTER: Final = "newest.roster"
_CONFLICTS: Final = ".conflicts"
_SAVED_SHARE: Final = "share.json"
"""The last run's ``consortium.share``, by which `node check` tells what a change will share."""
SAVED_FILES: Final = SAVED_ROSTER, SAVED_ROSTER + _CONFLICTS, _SAVED_SHARE
_JOIN: Final = (
    "send the steward what `luxrelay node id --config FILE --address` prints, and save the "
    "roster that comes back under this name"
)
_REPLACE: Final = "copy the steward's newest roster over it"
_NO_COPY: Final = "the newest roster has no copy outside the data folder"
_NAME_A_FOLDER: Final = "name a writable folder on another volume in node.spare_dir"


def conflicts_of(path: Path) -> Path:
    """Return the file that has all branches of a roster, if there are several."""
    return path.with_name(path.name + _CONFLICTS)


def with_conflicts(roster: Roster, path: Path) -> RosterBranches:
    """Return the roster of a file with the branches beside it; raises `ConfigError`."""
    where, hint = str(conflicts_of(path)), "delete it; the other relays have its versions too"
    try:
        parts = read_bounded(Path(where), BRANCHES_MAX * BYTES_MAX).split(SEPARATOR)
        others = [Roster.decode(each, where) for each in parts]
    except FileNotFoundError:
        others = []
    except OSError as error:
        raise ConfigError(f"cannot be read: {error.strerror}", where=where, hint=hint) from error
    except ConfigError as error:
        raise ConfigError(error.what, where=where, hint=hint) from error
    return RosterBranches(roster).joined(filter(roster.is_version_of, others))


def write_branches(path: Path, branches: RosterBranches, mode: int = 0o600) -> None:
    """Write both files, in an order in which a crash loses no version; raises `OSError`."""
    if branches.others:
        write_whole(conflicts_of(path), branches.encoded, mode=mode)
    write_whole(path.resolve(), branches.single.encoded, mode=mode)
    if not branches.others:
        conflicts_of(path).unlink(missing_ok=True)


class RosterFiles:
    """Reads those files; its methods block, and any thread may call them.

    Raises:
        ConfigError: a file cannot be read. Without the saved one, removed members could return.

    """

    def __init__(
        self,
        configured: Path,
        data_dir: Path,
        share: Sequence[str] = (),
        spare_dir: Path | None = None,
    ) -> None:
        self._share, self._share_is_saved = share, False
        self.configured, self._path = configured, data_dir / SAVED_ROSTER
        self._lock = threading.Lock()
        self._spare = None if spare_dir is None else spare_dir / SAVED_ROSTER
        self._spare_is_saved = False
        self.at_start = self.read()
        """What all files say together."""
        self.saved = self._read_saved(self._path)
        """What the data folder has of this steward."""
        spare = None if self._spare is None else self._read_saved(self._spare)
        for each in filter(None, (spare, self.saved)):
            self.at_start = each.joined(self.at_start.versions)

    def _read_saved(self, path: Path) -> RosterBranches | None:
        if not fs.exists(path):
            return None
        try:
            saved = read_roster(path, _REPLACE)
        except ConfigError as error:
            hint = error.hint if "format version" in error.what else _REPLACE
            raise ConfigError(error.what, where=error.where, hint=hint) from error
        return with_conflicts(saved, path) if saved.is_version_of(self.at_start.newest) else None

    def read(self) -> RosterBranches:
        """Return what the configured file has now; raises `ConfigError`."""
        return with_conflicts(read_roster(self.configured, _JOIN), self.configured)

    def last_share(self) -> list[str] | None:
        """Return what the configuration shared in the last run; None if that is not known."""
        try:
            saved = parse_json(read_bounded(self._path.with_name(_SAVED_SHARE), BYTES_MAX))
            return [TopicPattern.parse(each).text for each in saved]
        except OSError, ValueError, TypeError:
            return None

    def save(self, branches: RosterBranches) -> None:
        """Save the versions that are new; raises `OSError`."""
        with self._lock:
            joined = self.saved.joined(branches.versions) if self.saved else branches
            if joined is not self.saved:
                write_branches(self._path, joined)
                self.saved, self._spare_is_saved = joined, False
            if self._spare is not None and not self._spare_is_saved:
                self._spare_is_saved = True
                try:
                    write_branches(self._spare, joined)
                except OSError as error:
                    log(logging.WARNING, _NO_COPY, error=str(error), remedy=_NAME_A_FOLDER)
            if not self._share_is_saved:
                write_whole(self._path.with_name(_SAVED_SHARE), json.dumps(self._share).encode())
                self._share_is_saved = True
