"""Makes the files of consumer groups, and reads those that a relay has open."""

import tempfile
from contextlib import suppress
from pathlib import Path

from luxrelay.node.core.groups.storage.database import OpenFiles
from luxrelay.node.core.groups.storage.file import Finished, GroupFile
from luxrelay.node.core.groups.storage.saved_group import SavedGroup
from luxrelay.node.core.groups.values import Counts, GroupRecord, GroupSettings


def state_of(name="g", **fields):
    """Return the state of a group; it is empty but for some fields."""
    record = GroupRecord(topic="/t", name=name, owner="", settings=GroupSettings(), created_ms=1)
    empty = {"record": record, "store_id": "s", "checked_ms": 1, "counts": Counts(), "lanes": {}}
    return SavedGroup(**empty | fields)


def new_file(folder, name="g", open_files=None):
    """Return the file of a new group, saved once."""
    file = GroupFile.new(folder, ("/t", name), open_files or OpenFiles())
    file.save(state_of(name), Finished(), whole=True)
    return file


def save(file, *, ids=(), slots=(), now_ms=0, **fields):
    """Save an update."""
    file.save(state_of(**fields), Finished(ids, slots, now_ms), whole=False)


def reopened(file):
    """Return a file as the next start finds it."""
    file.database.close()
    again = GroupFile(file.path, OpenFiles())
    assert again.load()
    return again


def through_file(folder, lanes):
    """Return lanes as they are after a save and a start."""
    file = new_file(folder)
    save(file, lanes=lanes)
    file.database.close()
    return dict(read_group(file.path).lanes)


def log_of(path):
    """Return the path of a file's write-ahead log."""
    return Path(f"{path}-wal")


def read_group(path):
    """Return the saved state in a file, from a copy of it as a kill would leave it."""
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, "copy")
        before = None
        while before != (data := path.read_bytes()):  # or SQLite has moved its log into it
            copy.write_bytes(before := data)
            log_of(copy).unlink(missing_ok=True)
            with suppress(FileNotFoundError):
                log_of(copy).write_bytes(log_of(path).read_bytes())
        file = GroupFile(copy, OpenFiles())
        try:
            return file.load()
        finally:
            file.database.close()
