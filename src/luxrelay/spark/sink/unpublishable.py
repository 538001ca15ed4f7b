"""Handles a row that cannot be published: it fails its task, or is skipped and counted."""

import logging
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from pyspark.sql.datasource import WriterCommitMessage

from luxrelay.spark.sink.options import WHERE, refusal

KINDS_MAX: Final = 100
"""Pairs of topic and reason that a task counts apart; the topics of further ones are not named."""
REMEDY: Final = "skipInvalidRows=true skips and counts such rows"
_TOPIC_CHARS: Final = 120


@dataclass
class Unpublishable(WriterCommitMessage):
    """The rows of one task that were not published; Spark hands it to the driver."""

    skip: bool
    counts: Counter[str] = field(default_factory=Counter)
    """Skipped rows by topic and reason."""

    def take(self, topic: str | None, why: str, hint: str, rows: int = 1) -> None:
        """Count rows.

        Raises:
            ArchiveArgumentError: they are not to be skipped.

        """
        named = f" of topic {topic[:_TOPIC_CHARS]!r}" if topic else ""
        if not self.skip:
            raise refusal(f"a row{named} cannot be published: {why}", f"{hint}; {REMEDY}")
        kind = f"{named}: {why}"
        self.counts[kind if kind in self.counts or len(self.counts) < KINDS_MAX else ""] += rows


def report(tasks: Iterable[WriterCommitMessage | None]) -> None:
    """Warn, on the driver, of the rows that the tasks of one write have skipped."""
    counts = sum((each.counts for each in tasks if isinstance(each, Unpublishable)), Counter[str]())
    if counts:
        kinds = "; ".join(f"{rows} rows{kind}" for kind, rows in counts.most_common(10))
        logging.getLogger("luxrelay.archive").warning(
            "%s: skipped %d rows that cannot be published: %s", WHERE, counts.total(), kinds
        )
