"""Spark's Python processes import the installed PySpark."""

import os
from importlib.machinery import PathFinder
from pathlib import Path

import pyspark
import pytest

from luxrelay.archive.spark_home import unzipped_home


def test_the_zip_on_their_path_is_the_installed_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also for a second JVM; the environment is left as it was."""
    monkeypatch.delenv("SPARK_HOME", raising=False)
    for _ in range(2):
        with unzipped_home(tmp_path):
            home = Path(os.environ["SPARK_HOME"])

    found = PathFinder.find_spec("pyspark", [str(home / "python" / "lib" / "pyspark.zip")])
    assert found is not None
    assert Path(str(found.origin)).samefile(pyspark.__file__)
    assert (home / "bin" / "spark-submit").is_file()
    assert "SPARK_HOME" not in os.environ
