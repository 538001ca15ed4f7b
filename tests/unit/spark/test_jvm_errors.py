"""Our errors through the text of a traceback."""

import traceback

from luxrelay.errors import ArchiveError, SyncUnreachableError
from luxrelay.spark.jvm_errors import carry, failure, recover


def _printed(error: Exception) -> str:
    try:
        raise error
    except type(error):
        return "java.lang.Exception: boom\n" + traceback.format_exc() + "\n at scala.Foo"


def test_error_survives_a_traceback() -> None:
    """Kind, text, remedy and code come back."""
    error = ArchiveError("all gone", where="namespace ab", code="archive.data_loss")

    found = recover(_printed(carry(error)))

    assert isinstance(found, ArchiveError)
    assert (str(found), found.code) == (str(error), "archive.data_loss")


def test_other_kinds_survive_too() -> None:
    """An error of another room keeps its kind."""
    found = recover(_printed(carry(SyncUnreachableError("silence", where="h:1"))))

    assert isinstance(found, SyncUnreachableError)


def test_long_texts_are_cut() -> None:
    """What travels is bounded."""
    found = recover(_printed(carry(ArchiveError("x" * 100_000))))

    assert found is not None
    assert len(found.what) == 1_000


def test_foreign_text_brings_nothing() -> None:
    """Text without our note, or with a broken one, is no error of ours."""
    assert recover("java.lang.NullPointerException") is None
    assert recover("luxrelay-error {broken}") is None
    assert recover('luxrelay-error {"kind": "os", "what": ""}') is None
    assert (
        recover('luxrelay-error {"kind": "CATALOGUE", "what": "", "where": "", "hint": ""}') is None
    )


def test_our_errors_come_back_from_spark() -> None:
    """An error a worker carried is raised as itself."""
    inner = carry(SyncUnreachableError("silence", where="a:1"))
    text = "\n".join(["Job aborted", *inner.__notes__])

    found = failure(RuntimeError(text), "ingest")

    assert isinstance(found, SyncUnreachableError)


def test_other_errors_are_named() -> None:
    """Anything else says that Spark failed, in its first line, and what to do."""
    found = failure(RuntimeError("\n  Disk is full \n at java"), "ingest")

    assert isinstance(found, ArchiveError)
    assert found.code == "archive.failed"
    assert "Disk is full; " in str(found)
    assert "java" not in str(found)


def test_the_cause_is_named_and_not_its_wrapping() -> None:
    """With the remedy, where there is one."""
    called = "An error occurred while calling o7.save.\n: "
    for text, told in {
        "An exception was thrown from the Python worker:\n  File x\nMemoryError: 9 GB": "9 GB",
        called + "java.io.IOException: No space left\n\tat org.x": "IOException: No space left",
        called + "a.B: [DELTA_CANNOT_MODIFY_APPEND_ONLY] no": "ONLY] no; a constraint or property",
        called + "Class org.apache.hadoop.fs.s3a.S3AFileSystem not found": "jars --s3",
        called + "Class org.apache.hadoop.fs.s3a.S3A not found": "jars --s3",
    }.items():
        assert told in str(failure(Exception(text), "ingest"))
