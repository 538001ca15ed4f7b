"""Keep Spark's errors printable after their JVM has ended."""

from __future__ import annotations

from contextlib import suppress


def keep_texts(error: BaseException | None) -> None:
    """Save the text of an error of Spark's, and of those that another error was raised from.

    PySpark asks the JVM for the text at every ``str(error)``, which fails once the JVM is gone.
    """
    from py4j.protocol import Py4JError, Py4JJavaError  # noqa: PLC0415  # comes with PySpark
    from pyspark.errors.exceptions.captured import CapturedException  # noqa: PLC0415  # heavy

    waiting, seen = [error], set[int]()
    while waiting:
        if (each := waiting.pop()) is None or id(each) in seen:
            continue
        seen.add(id(each))
        waiting += [each.__cause__, each.__context__]
        if isinstance(each, BaseExceptionGroup):
            waiting += each.exceptions
        elif isinstance(each, CapturedException | Py4JJavaError):
            with suppress(Py4JError, OSError):  # the JVM has died already
                _set_text(each, str(each))


def _set_text(error: BaseException, text: str) -> None:
    # Python looks for __str__ in the class. A subclass still matches the caller's except clauses.
    kind = type(error)
    members = {"__str__": lambda _: text, "__module__": kind.__module__}
    error.__class__ = type(kind.__name__, (kind,), members)
