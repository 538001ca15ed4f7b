"""Refuses a Spark that the source and the sink do not run on."""

import re
from typing import Final

import pyspark

from luxrelay.errors import ArchiveError
from luxrelay.spark.jvm_errors import carry

SPARK_MIN: Final = (4, 2)
"""The first Spark that runs on Java 25, and that passes a stream's reader its start and a limit."""


def require_spark(version: str | None = None, hint: str = "") -> None:
    """Refuse a version of Spark that is too old; without one, that of the installed PySpark.

    Raises:
        ArchiveError: ``archive.setup``, with both versions.

    """
    version = version or pyspark.__version__
    if tuple(map(int, re.findall(r"[0-9]+", version)[:2])) < SPARK_MIN:
        what = f"LuxRelay needs Spark {SPARK_MIN[0]}.{SPARK_MIN[1]} or later, and this is {version}"
        raise carry(ArchiveError(what, hint=hint or "upgrade Spark; its checkpoints continue"))
