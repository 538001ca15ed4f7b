"""What differs between the versions of PySpark that the source and the sink run on."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

import pyspark

from luxrelay.archive.jvm_errors import carry
from luxrelay.errors import ArchiveError

__all__ = [
    "ReadAllAvailable",
    "ReadLimit",
    "ReadMaxFiles",
    "ReadMaxRows",
    "StreamWriter",
    "SupportsTriggerAvailableNow",
    "has_pyspark",
    "require_pyspark",
]

SOURCES: Final = (4, 0)
"""Data sources in Python."""
ARROW_STREAMS: Final = (4, 1)
"""A stream's writer may take Arrow batches."""
READ_LIMITS: Final = (4, 2)
"""The first PySpark that passes a stream's reader the start of a batch, and a read limit."""


def has_pyspark(version: tuple[int, int]) -> bool:
    """Return whether PySpark has at least this major and minor version."""
    return tuple(map(int, re.findall(r"[0-9]+", pyspark.__version__)[:2])) >= version


def require_pyspark(version: tuple[int, int], feature: str, hint: str = "") -> None:
    """Refuse a feature on a PySpark that lacks it.

    Raises:
        ArchiveError: ``archive.setup``, with both versions.

    """
    if not has_pyspark(version):
        what = f"{feature} needs PySpark {version[0]}.{version[1]} or later"
        raise carry(ArchiveError(f"{what}, and this is {pyspark.__version__}", hint=hint))


if TYPE_CHECKING or has_pyspark(ARROW_STREAMS):
    from pyspark.sql.datasource import DataSourceStreamArrowWriter as StreamWriter
elif has_pyspark(SOURCES):
    from pyspark.sql.datasource import DataSourceStreamWriter as StreamWriter
else:
    StreamWriter = object

if TYPE_CHECKING or has_pyspark(READ_LIMITS):
    from pyspark.sql.streaming.datasource import (
        ReadAllAvailable,
        ReadLimit,
        ReadMaxFiles,
        ReadMaxRows,
        SupportsTriggerAvailableNow,
    )
else:
    # An older Spark knows none of these; `_older_stream` passes the limits in its place.
    ReadAllAvailable, ReadLimit, SupportsTriggerAvailableNow = (
        type(name, (), {})
        for name in ("ReadAllAvailable", "ReadLimit", "SupportsTriggerAvailableNow")
    )

    class ReadMaxFiles(NamedTuple):
        max_files: int

    class ReadMaxRows(NamedTuple):
        max_rows: int
