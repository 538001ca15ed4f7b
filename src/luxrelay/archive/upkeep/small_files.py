"""The compaction of a standing ingest, whose cost depends on what is new.

`compact` sorts and rewrites whole days, which would be quadratic if it ran all day long.
"""

from typing import Final

from luxrelay.archive.rows.schema import TABLES
from luxrelay.archive.settings import configured
from luxrelay.archive.steps import step
from luxrelay.archive.tables.commits import Run, execute, on_days, table_name
from luxrelay.archive.tables.delta import file_counts
from luxrelay.archive.tables.finality import reconcile_states
from luxrelay.archive.upkeep.maintenance import FILE_BYTES
from luxrelay.archive.upkeep.old_files import vacuum

SMALL_BYTES: Final = 8 * 1024 * 1024
"""A file of this size is left alone."""
SMALL_FILES_MIN: Final = 16
"""Small files of one day that are worth a commit."""


def merge_small_files(run: Run) -> None:
    """Merge the small files of each day that has many; changes no row."""
    sizes = {
        "spark.databricks.delta.optimize.minFileSize": str(SMALL_BYTES),
        "spark.databricks.delta.optimize.maxFileSize": str(FILE_BYTES),
    }
    for table in TABLES:
        counts = file_counts(run.folder, table, below_bytes=SMALL_BYTES)
        if crowded := [day for day, files in counts.items() if files >= SMALL_FILES_MIN]:
            days = [day for day in crowded if day is not None]
            where = f" WHERE {on_days(days)}" if days else ""
            with step(f"compacting {table.name}"), configured(run.spark, sizes):
                execute(run.spark, run.folder, f"OPTIMIZE {table_name(run.folder, table)}{where}")
    reconcile_states(run)  # OPTIMIZE gives finality a new version, which a later run would check


def remove_old_files(run: Run) -> None:
    """Remove the files that are past each table's own retention."""
    for table in TABLES:
        vacuum(run, table)
