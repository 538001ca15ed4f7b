"""`Committer`: makes a commit of delta-rs exactly once, also when the answer to it is lost.

A commit is the creation of the log's next file, on condition that there is none. After a failure
that file decides: it has our transaction id, it is another's, or it is absent. Only an absent
commit is made again, and for the same version, so that a first request which arrives late and the
second cannot both succeed. delta-rs must not retry by itself: it would take our stored commit for
another's, and repeat it as the next version.

Source: Delta transaction protocol, "Delta Log Entries" and "Commit Provenance Information".
"""

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.root import WRITE_ATTEMPTS, S3Path, remedy
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import Table

if TYPE_CHECKING:
    from deltalake import CommitProperties, DeltaTable

_NOT_TWICE: Final = "nothing is written twice"


@dataclass(frozen=True, slots=True)
class Committer:
    """Commits to one table of an archive that is held for writing."""

    folder: ArchiveFolder
    table: Table

    def commit(
        self,
        there: DeltaTable | None,
        change: Callable[[CommitProperties], object],
        metadata: str | None = None,
        txn: tuple[str, int] | None = None,
    ) -> None:
        """Return when a change is committed; ``there`` may be out of date afterwards.

        Args:
            there: The version that is changed; None for a new table.
            change: Makes one commit on top of that version, with the properties that it is given.
            metadata: The commit's ``userMetadata``.
            txn: A transaction identifier to note with it.

        Raises:
            ArchiveError: another's commit came first, or the outcome cannot be read.
            OSError, DeltaError: nothing was committed.

        """
        from deltalake import CommitProperties, Transaction  # noqa: PLC0415  # with the extra only
        from deltalake.exceptions import DeltaError  # noqa: PLC0415

        version, txn_id = 0 if there is None else there.version() + 1, str(uuid.uuid4())
        info = {"txnId": txn_id} | ({} if metadata is None else {"userMetadata": metadata})
        properties = CommitProperties(
            custom_metadata=info,
            max_commit_retries=0,
            app_transactions=None if txn is None else [Transaction(*txn)],
        )
        attempts = WRITE_ATTEMPTS if isinstance(self.folder.path, S3Path) else 1
        with self.folder.committing(self.table):
            for left in reversed(range(attempts)):
                try:
                    change(properties)
                except OSError, DeltaError:
                    if self._is_stored(version, txn_id):
                        return
                    if not left:
                        raise
                    self.folder.require_lease()
                else:
                    return

    def _is_stored(self, version: int, txn_id: str) -> bool:
        """Return whether a version is our commit, and False if it is absent."""
        place = self.folder.table(self.table)
        try:
            entry = (place / "_delta_log" / f"{version:020}.json").read_bytes()
        except FileNotFoundError, NotADirectoryError:
            return False
        except OSError as error:
            raise ArchiveError(
                f"it is not known whether version {version} was committed: {error.strerror}",
                where=str(place),
                hint=f"{remedy(place, error)}; {_NOT_TWICE}",
                code="archive.failed",
            ) from None
        if txn_id.encode() in entry:
            return True
        self.folder.require_lease()  # raises if another writer has taken over
        raise ArchiveError(
            f"another program has committed version {version} first",
            where=str(place),
            hint=f"run it again when nothing else changes the table; {_NOT_TWICE}",
            code="archive.failed",
        )
