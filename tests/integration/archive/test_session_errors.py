"""An error of Spark's still names its cause after it has ended the session."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.spark

JOB = """
from py4j.protocol import Py4JJavaError
from pyspark.errors import AnalysisException
from luxrelay.archive import ArchiveSession

try:
    with ArchiveSession() as session:
        try:
            session.spark.sql("SELECT * FROM nowhere")
        except AnalysisException as error:
            stored = [error]
        try:
            session.spark.read.format("absent").load()
        except Py4JJavaError as first:
            try:
                session.spark.sql("SELECT absent")
            except AnalysisException as second:
                raise second from first
        finally:
            session.close()
except AnalysisException as error:
    print(error, error.__cause__, *stored)
    raise
"""


def test_an_error_and_its_cause_are_printed_after_the_jvm_has_ended(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", JOB],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )

    for output in (done.stdout, done.stderr):
        assert "UNRESOLVED_COLUMN" in output, done.stderr
        assert "DATA_SOURCE_NOT_FOUND" in output
    assert "TABLE_OR_VIEW_NOT_FOUND" in done.stdout
    assert "str() failed" not in done.stderr
