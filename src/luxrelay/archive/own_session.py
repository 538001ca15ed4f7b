"""A Spark session of the archive's own, so that its settings never reach the application's writes.

Delta takes the transaction identifier of a MERGE only from the session's settings, and applies it
to every write in that session: another thread's second append to a table would be skipped as a
repeat. So each command works in a copy of the application's session, which nothing else uses.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from luxrelay.archive.settings import TXN

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

_SET_BY_DELTA: Final = {f"spark.sql.parquet.fieldId.{use}.enabled" for use in ("read", "write")}
"""Delta sets these at a session's first query, which the application's may not have had."""
_idle: WeakKeyDictionary[SparkSession, list[SparkSession]] = WeakKeyDictionary()
"""Copies for later commands: in a new session, Spark compiles code and starts Python again."""


@contextmanager
def own_session(spark: SparkSession) -> Iterator[SparkSession]:
    """Yield a session with the current settings of ``spark``, for the caller alone."""
    with _on_server(spark) if is_connect(spark) else _in_jvm(spark) as own:
        # The application's own identifier would make Delta skip the archive's commits.
        wanted = {name: value for name, value in spark.conf.getAll.items() if name not in TXN}
        current = own.conf.getAll
        for name in current.keys() - wanted.keys() - _SET_BY_DELTA:
            own.conf.unset(name)
        for name, value in wanted.items() - current.items():
            own.conf.set(name, value)
        yield own


def query_session(spark: SparkSession, own: SparkSession) -> SparkSession:
    """Return the session in which to start a streaming query.

    In a JVM that is the application's, whose listeners then see the query: Spark gives the batches
    a copy. With Spark Connect, the batches use the session that has started the query.
    """
    return own if is_connect(spark) else spark


def is_connect(spark: SparkSession) -> bool:
    """Return whether a session is a client of Spark Connect."""
    return not hasattr(spark, "_jsparkSession")


def release_rdds(spark: SparkSession) -> None:
    """Keep ``RDD.toDF`` out of a session: PySpark binds it to the one that it has wrapped last."""
    if not is_connect(spark):
        type(spark)(spark.sparkContext)  # wraps the JVM's default session


@contextmanager
def _in_jvm(spark: SparkSession) -> Iterator[SparkSession]:
    idle = _idle.setdefault(spark, [])
    try:
        own = idle.pop()
    except IndexError:
        # Unlike `newSession`, this keeps registered sources and added files.
        own = type(spark)(spark.sparkContext, spark._jsparkSession.cloneSession())  # noqa: SLF001
        release_rdds(own)
    try:
        yield own
    finally:
        idle.append(own)


@contextmanager
def _on_server(spark: Any) -> Iterator[SparkSession]:
    """Yield a session that is released afterwards, since a server would let an idle one expire."""
    from pyspark.errors import PySparkException  # noqa: PLC0415  # heavy; a session is here

    own = spark.cloneSession()
    try:
        yield own
    finally:
        # Not `stop`, which would also end a server that PySpark has started for the application.
        with suppress(PySparkException):
            own.client.release_session()
        own.client.close()
