"""Carries LuxRelay errors from Python workers through the JVM to the driver.

Spark hands an exception of a worker to the driver as the text of its traceback. `carry` notes an
error's parts in that text, `recover` finds them again, so that a user sees our error with its
code and remedy and not a page of Java.
"""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from luxrelay import errors
from luxrelay.errors import ArchiveError, LuxRelayError
from luxrelay.spark.secrets import without_secrets

_MARK: Final = "luxrelay-error "
_NOTE: Final = re.compile(re.escape(_MARK) + r"(\{.*\})")
_FAILED_HINT: Final = "run it again: written data is kept and is not written twice"
_DELTA: Final = re.compile(r"\[DELTA_[A-Z_.]+\] .*")
_PYTHON: Final = re.compile(r"^[A-Za-z]+Error: .*", re.MULTILINE)
_HINTS: Final = (
    (
        "DELTA_VIOLATE_CONSTRAINT|DELTA_CANNOT_MODIFY_APPEND_ONLY",
        "a constraint or property of the table forbids it; change that, then run it again",
    ),
    (
        "DELTA_CONFIGURE_SPARK_SESSION|find the data source: delta",
        "start Spark with Delta's jars, its extension and its catalog",
    ),
    (
        r"S3A(FileSystem)? not found",
        "Spark needs hadoop-aws for s3://: python -m luxrelay.archive.jars --s3",
    ),
)
_CAUSE_CHARS: Final = 400
_TEXT_MAX: Final = 1_000
"""Characters of each part that travel."""


def carry[ErrorT: LuxRelayError](error: ErrorT) -> ErrorT:
    """Return ``error`` with a note that `recover` understands in its printed traceback."""
    parts = {
        "kind": type(error).__name__,
        "what": error.what[:_TEXT_MAX],
        "where": error.where[:_TEXT_MAX],
        "hint": error.hint[:_TEXT_MAX],
        "code": error.code,
    }
    error.add_note(_MARK + json.dumps(parts))
    return error


@contextmanager
def carried() -> Iterator[None]:
    """Encode a LuxRelay error of the block, so that the driver can `recover` it."""
    try:
        yield
    except LuxRelayError as error:
        raise carry(error) from None


def recover(text: str) -> LuxRelayError | None:
    """Return the error that `carry` encoded in ``text``, or None; never raises."""
    found = _NOTE.search(text)
    if found is None:
        return None
    try:
        parts = json.loads(found[1])
        kind = getattr(errors, parts["kind"])
        what, where = without_secrets(parts["what"]), without_secrets(parts["where"])
        error = kind(what, where=where, hint=parts["hint"], code=parts["code"])
    except ValueError, KeyError, TypeError, AttributeError:
        return None
    return error if isinstance(error, LuxRelayError) else None


def failure(error: Exception, what: str) -> LuxRelayError:
    """Return our own error that Spark carried in ``error``, or one that says Spark failed.

    Raise it ``from None``: the chain would print pages of Java, which are in Spark's log.
    """
    text = without_secrets(str(error))
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    # Delta's own words or a worker's exception, else the first line that is more than py4j's.
    candidates = _DELTA.findall(text)[:1] or _PYTHON.findall(text)[-1:]
    candidates += [
        x.lstrip(": ") for x in lines if not x.startswith("An error occurred while calling")
    ]
    cause = candidates[0] if candidates else type(error).__name__
    hint = next((hint for words, hint in _HINTS if re.search(words, text)), _FAILED_HINT)
    return recover(str(error)) or ArchiveError(
        f"Spark ended {what} with an error: {cause[:_CAUSE_CHARS]}",
        hint=hint,
        code="archive.failed",
    )
