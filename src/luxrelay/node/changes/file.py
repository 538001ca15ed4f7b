"""The file of a cluster's changes in a data folder; only the running relay writes it."""

import json
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from luxrelay.base.os.files import read_bounded, write_whole
from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import clean, parse_json
from luxrelay.bus.changes.change import Change
from luxrelay.errors import NodeError

CHANGES_FILE: Final = "changes.json"
CHANGES_MAX: Final = 20_000
CHANGES_BYTES_MAX: Final = 32 * 1024 * 1024
"""The size limit of all lines of the file together."""
_VERSION: Final = 1


class SavedChanges(NamedTuple):
    """The cluster's changes that a relay has saved, including those not yet in force."""

    changes: Sequence[Change] = ()
    """The changes, in the order of their arrival."""
    waiting: Collection[bytes] = frozenset()
    """The digests of those that are not in force yet."""

    def in_force(self) -> list[Change]:
        """Return the others."""
        return [each for each in self.changes if each.digest not in self.waiting]


def read_changes(data_dir: Path) -> SavedChanges:
    """Return what a data folder has, without checking signatures; raises `NodeError`."""
    path = data_dir / CHANGES_FILE
    try:
        value = parse_json(read_bounded(path, 3 * CHANGES_BYTES_MAX))
        check_version(
            value["version"],
            supported=_VERSION,
            name="the file of changes",
            where=path,
            error=lambda what, **more: NodeError(what, code="store.version", **more),
        )
        changes = tuple(
            Change.parse(json.dumps(x, separators=(",", ":"))) for x in value["changes"]
        )
        return SavedChanges(changes, frozenset(map(bytes.fromhex, value["waiting"])))
    except FileNotFoundError, NotADirectoryError:
        return SavedChanges()
    except OSError as error:
        what = f"cannot read the cluster's changes: {error.strerror}"
        raise NodeError(what, where=str(path), code="store.io") from error
    except (ValueError, TypeError, KeyError) as error:
        raise NodeError(
            f"the file of the cluster's changes is damaged: {clean(str(error), 200)}",
            where=str(path),
            hint="replace it by a peer's or a backup's; without it, topics lose their retention",
            code="store.corrupt",
        ) from error


def write_changes(data_dir: Path, saved: SavedChanges) -> None:
    """Replace the file durably; raises `NodeError`."""
    path = data_dir / CHANGES_FILE
    waiting = json.dumps(sorted(each.hex() for each in saved.waiting))
    lines = ",\n".join(each.line for each in saved.changes)
    text = f'{{"version": {_VERSION}, "waiting": {waiting}, "changes": [\n{lines}\n]}}\n'
    try:
        write_whole(path, text.encode())
    except OSError as error:
        what = f"cannot save the cluster's changes: {error.strerror}"
        raise NodeError(what, where=str(path), code="store.io") from error
