"""The archive in a session that it is given, on the newest patch of each supported PySpark."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
QUICK_JVM = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:ReservedCodeCacheSize=240m"
ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.parametrize("storage", ["folder", "s3"])
@pytest.mark.parametrize("version", ["4.2", "4.3"])
def test_ingest_service_and_upkeep(version, storage, tmp_path, request):
    """Each version has its own release of Delta."""
    pyspark = ROOT / ".make" / f"pyspark-{version}"
    assert pyspark.is_dir(), "make nightly PART=long-spark installs it"
    out = request.getfixturevalue("s3").root() if storage == "s3" else tmp_path / "archive"
    variables = os.environ | {
        "PYTHONPATH": str(pyspark),
        "LUXRELAY_JARS": str(pyspark / "jars"),
        "PYSPARK_PYTHON": sys.executable,
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_SUBMIT_OPTS": QUICK_JVM,
    }
    jars = "-m", "luxrelay.archive.jars", "--s3"

    for arguments in (jars, (ROOT / "tests/support/own_archive_job.py", version, out)):
        command = [sys.executable, *arguments]
        subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=1_800)
