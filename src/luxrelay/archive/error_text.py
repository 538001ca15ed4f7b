"""Keep Spark's errors printable after their JVM has ended."""

import gc
from contextlib import suppress


def keep_texts() -> None:
    """Save the text of every error of Spark's that this process still refers to.

    PySpark asks the JVM for the text at every ``str(error)``, which fails once the JVM is gone.
    A program may have stored an error anywhere, so the garbage collector is asked for them.
    """
    from py4j.protocol import Py4JError, Py4JJavaError  # noqa: PLC0415  # comes with PySpark
    from pyspark.errors.exceptions.captured import CapturedException  # noqa: PLC0415  # heavy

    kinds = CapturedException, Py4JJavaError
    # Not isinstance, which reads __class__ and so evaluates the application's lazy objects.
    for error in [each for each in gc.get_objects() if issubclass(type(each), kinds)]:
        if not hasattr(error, "_kept_text"):
            with suppress(Py4JError, OSError):  # the JVM has died already
                _set_text(error, str(error))


def _set_text(error: BaseException, text: str) -> None:
    # Python looks for __str__ in the class. A subclass still matches the caller's except clauses.
    kind = type(error)
    members = {"__str__": lambda _: text, "__module__": kind.__module__, "_kept_text": True}
    error.__class__ = type(kind.__name__, (kind,), members)
