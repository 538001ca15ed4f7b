"""Reports of micro-batches as files, through which a Spark Connect server shows progress.

With Spark Connect, a Python process of the server writes the batches. It shares only the archive's
folder with the process that started the run, so it leaves a report of each batch there. Reports are
informational: the tables' logs say what was written.
"""

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final, Self

from luxrelay.archive.tables.batches import BatchCounts, BatchReport, BatchTables
from luxrelay.archive.tables.folder import ArchiveFolder, reaching
from luxrelay.archive.tables.root import Location, names_in, remove_folder, write_whole
from luxrelay.errors import ArchiveError

if TYPE_CHECKING:
    from pyspark.sql import DataFrame


_FOLDER: Final = ".reports"
_DIGITS: Final = 19
"""Width of a number in a file's name, so that names sort as numbers."""


@dataclass(frozen=True, slots=True)
class ReportingTables:
    """Writes a micro-batch and reports it; pickles by value, Spark's server calls it."""

    tables: BatchTables
    """Where rows go."""

    def __call__(self, checked: DataFrame, batch: int) -> None:
        """Write one micro-batch, then its report."""
        report_to(self.tables.folder.path / _FOLDER, self.tables.write(checked, batch))


def report_to(path: Location, counts: BatchCounts) -> None:
    """Leave the report of a batch in the folder of a `BatchReports`."""
    write_whole(path / f"{counts.report.batch:0{_DIGITS}d}.json", json.dumps(asdict(counts)))


class BatchReports:
    """The reports of one query; a context manager that leaves none behind.

    Args:
        folder: The archive.
        take: Is called with each report.
        stream: Names the folder of a standing query, which runs beside others.

    """

    def __init__(
        self, folder: ArchiveFolder, take: Callable[[BatchCounts], None], stream: str = ""
    ) -> None:
        self.path = folder.path / (f"{_FOLDER}-{stream}" if stream else _FOLDER)
        self._take = take

    def __enter__(self) -> Self:
        self._clear()  # of a run that was killed
        return self

    def __exit__(self, *_: object) -> None:
        self._clear()

    def _clear(self) -> None:
        with reaching(self.path, "written to"):
            remove_folder(self.path)

    def take(self) -> None:
        """Hand on every report that is new, in order; each once."""
        with reaching(self.path):
            for name in sorted(names_in(self.path)):
                if name.removesuffix(".json").isdecimal():
                    self._take(read_counts(self.path / name))
                    (self.path / name).unlink()


def read_counts(path: Location) -> BatchCounts:
    """Return a report.

    Raises:
        ArchiveError: ``archive.failed``: the file is none.

    """
    try:
        value = json.loads(path.read_bytes())
        codes = {int(code): number for code, number in value.pop("rejected_by_code").items()}
        report = BatchReport(**value.pop("report"))
        return BatchCounts(report=report, rejected_by_code=codes, **value)
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise ArchiveError(
            f"the report of a batch cannot be read: {error!r}",
            where=str(path),
            code="archive.failed",
        ) from None
