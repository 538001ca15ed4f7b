"""A standing query's permission to write, as a file that also names the current run.

A query can outlive its service: on a Spark Connect server, or in a process that was paused until
its claim was taken over. The next ingest replaces the file, and that query writes nothing more.
"""

import uuid
from contextlib import suppress
from dataclasses import dataclass, replace

from luxrelay.archive.tables.folder import ArchiveFolder, _claiming, reaching
from luxrelay.archive.tables.root import Location, write_whole
from luxrelay.archive.tables.turns import LOCK, is_claimed
from luxrelay.errors import ArchiveError


@dataclass(frozen=True, slots=True)
class Ticket:
    """Names one query on one checkpoint; pickles by value."""

    root: Location
    stream: str
    checkpoint: str
    token: str

    @classmethod
    def issue(cls, folder: ArchiveFolder, stream: str) -> Ticket:
        """Return a new ticket, which is valid from its first `assign`."""
        return cls(folder.path, stream, folder.marker.checkpoint, uuid.uuid4().hex)

    def assign(self, run_id: str) -> None:
        """Let the next batches carry this run's id; the caller holds the archive for writing."""
        with reaching(self.root, "written to"):
            write_whole(_file(self.root, self.stream), f"{self.token} {run_id}")

    def run_id(self) -> str:
        """Return the id of the current run.

        Raises:
            ArchiveError: ``archive.busy``: the ticket is revoked or replaced, or its service gone.

        """
        with reaching(self.root), suppress(FileNotFoundError):
            text = _file(self.root, self.stream).read_bytes().decode(errors="replace")
            token, _, run_id = text.partition(" ")
            if token == self.token and is_claimed(self.root, self.stream):
                return run_id
        raise ArchiveError(
            "this query has been stopped, or replaced by another ingest",
            where=str(self.root),
            code="archive.busy",
        )

    def admit(self, folder: ArchiveFolder) -> ArchiveFolder:
        """Return an archive that is held for writing, with the id of the current run."""
        return replace(self.same_checkpoint(folder), run_id=self.run_id())

    def same_checkpoint(self, folder: ArchiveFolder) -> ArchiveFolder:
        """Return the archive unless its marker names another checkpoint than the query's."""
        if folder.marker.checkpoint != self.checkpoint:
            raise ArchiveError(
                "the checkpoint was removed or replaced while it was in use",
                where=str(self.root),
                code="archive.failed",
            )
        return folder

    def revoke(self) -> None:
        """Admit no further batch; a file that cannot be removed expires with the claim."""
        with suppress(ArchiveError, OSError):
            self.run_id()
            _file(self.root, self.stream).unlink()


def take_over(folder: ArchiveFolder, stream: str) -> None:
    """Make sure that no standing query uses a checkpoint, for a run that holds the archive.

    Raises:
        ArchiveError: ``archive.busy``: one does.

    """
    with reaching(folder.path, "written to"):
        if is_claimed(folder.path, stream):
            with _claiming(folder.path, stream), suppress(FileNotFoundError):  # its holder is dead
                _file(folder.path, stream).unlink()


def _file(root: Location, stream: str) -> Location:
    return root / f"{LOCK}.{stream}.run"
