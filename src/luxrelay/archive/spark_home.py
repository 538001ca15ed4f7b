"""A SPARK_HOME in which Spark's Python processes find the installed PySpark, with its bytecode.

Spark puts ``$SPARK_HOME/python/lib/pyspark.zip`` first on their path. That file has sources only,
so each of a dozen processes compiles PySpark again, and every task reads its index many times.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path

from luxrelay.base.os import fs


@contextmanager
def unzipped_home(work: Path) -> Iterator[None]:
    """Set SPARK_HOME for a JVM started in the block, to a tree of links below ``work``."""
    before = os.environ.get("SPARK_HOME")
    home = _linked(work / "home")
    if home is not None:
        os.environ["SPARK_HOME"] = str(home)
    try:
        yield
    finally:
        if before is None:
            os.environ.pop("SPARK_HOME", None)
        else:
            os.environ["SPARK_HOME"] = before


def _linked(home: Path) -> Path | None:
    """Return the home; None where PySpark itself is zipped or the disk has no links."""
    from pyspark.find_spark_home import _find_spark_home  # noqa: PLC0415  # heavy

    packages = [Path(import_module(name).__path__[0]) for name in ("pyspark", "py4j")]
    if not all(fs.is_dir(package) for package in packages):
        return None
    folder = home / "python" / "lib" / "pyspark.zip"  # Python does not go by the suffix
    real = Path(_find_spark_home()).absolute()
    try:
        links = {home / each.name: each for each in real.iterdir() if each.name != "python"}
        folder.mkdir(parents=True, exist_ok=True)
        for link, target in (links | {folder / each.name: each for each in packages}).items():
            if not link.is_symlink():
                link.symlink_to(target.absolute())
    except OSError:
        return None
    return home
