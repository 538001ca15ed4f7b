"""Java encodes file names by its locale; under C it writes ``?`` for every letter beyond ASCII."""

import locale
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from luxrelay.archive.tables.root import Location, spark_path
from luxrelay.errors import ArchiveArgumentError

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

_ENCODING: Final = "SELECT java_method('java.lang.System', 'getProperty', 'sun.jnu.encoding')"


@contextmanager
def jvm_locale() -> Iterator[None]:
    """Give a JVM started in the block a UTF-8 locale, if Python uses UTF-8 and C does not."""
    before = os.environ.get("LC_ALL")
    if sys.getfilesystemencoding() == "utf-8" and locale.getencoding().upper() != "UTF-8":
        os.environ["LC_ALL"] = "C.UTF-8"  # PySpark gives Java this process's environment
    try:
        yield
    finally:
        if before is None:
            os.environ.pop("LC_ALL", None)
        else:
            os.environ["LC_ALL"] = before


def require_nameable(spark: SparkSession, place: Location) -> None:
    """Refuse a folder that Spark would spell differently from this process.

    Raises:
        ArchiveArgumentError: its path is not ASCII, and Java or Python does not use UTF-8.

    """
    path = spark_path(place)
    if path.isascii():
        return
    for encoding in (sys.getfilesystemencoding(), spark.sql(_ENCODING).collect()[0][0]):
        if encoding.upper() != "UTF-8":
            raise ArchiveArgumentError(
                f"the path is not ASCII, and the locale of Spark or Python has {encoding}",
                where=path,
                hint="start both with LC_ALL=C.UTF-8, or name a folder in ASCII",
            )
