"""One Spark for all tests of the archive; starting it costs more than most of them."""

import os
from collections.abc import Iterator

import pytest
from object_store import PROGRAM, ObjectStore, object_store

from luxrelay.archive import ArchiveSession
from luxrelay.archive.session import SessionConfig

SMALL_DATA = (
    # Compiling a plan costs seconds and saves microseconds a row: not worth it for a few rows.
    ("spark.sql.codegen.wholeStage", "false"),
    ("spark.sql.codegen.factoryMode", "NO_CODEGEN"),
    ("spark.sql.adaptive.enabled", "false"),
)


LARGE = int(os.environ.get("LUXRELAY_ARCHIVE_MESSAGES", "0")) > 50_000
"""The corpus of test_archive_whole.py is large: Spark is to run as it does for long."""
CONFIG = (
    SessionConfig(master="local[2]", tasks=2, quick=False, driver_memory_mb=4_096)
    if LARGE
    else SessionConfig(master="local[2]", tasks=2, options=SMALL_DATA)
)


@pytest.fixture(scope="session")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ObjectStore]:
    """An S3 server, which the environment of this process names."""
    with object_store(tmp_path_factory.mktemp("s3")) as server, pytest.MonkeyPatch.context() as own:
        for name, value in server.environ.items():
            own.setenv(name, value)
        yield server


@pytest.fixture(scope="session")
def spark(request: pytest.FixtureRequest) -> Iterator[ArchiveSession]:
    """Spark with two tasks; ask for it before any gRPC server, because starting it forks."""
    if PROGRAM.exists():  # else the tests that ask for it fail, and say how it is built
        request.getfixturevalue("s3")  # a JVM gets its environment when it starts
    with pytest.MonkeyPatch.context() as own:
        # A JVM without the server's keys would ask the machine's metadata service for some.
        own.setenv("AWS_EC2_METADATA_DISABLED", "true")
        session = ArchiveSession(CONFIG)
    with session:
        yield session
