"""A Spark session with the right jars, or an error that names the missing part.

`ArchiveSession` gets its Spark in one of four ways:

- It starts its own JVM, with the output in a log file, and stops it again.
- It is a client of a Spark Connect server (``sc://host:port``), and needs no Java.
- The process is a job of spark-submit, which then decides master, memory and jars.
- It uses a session that the application owns (`ArchiveSession.attach`).
"""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import FunctionType, TracebackType
from typing import TYPE_CHECKING, Any, Final, Self
from urllib.parse import urlsplit

from luxrelay.archive.error_text import keep_texts
from luxrelay.archive.jars import EXCLUDES, find_jars, find_s3_jars, jar_folders, jar_set
from luxrelay.archive.java import find_java
from luxrelay.archive.locale import jvm_locale
from luxrelay.archive.settings import BOUNDS
from luxrelay.archive.source_warnings import SourceWarnings
from luxrelay.archive.spark_home import unzipped_home
from luxrelay.archive.tables.root import s3a_settings
from luxrelay.base.os import fs
from luxrelay.base.os.installation import install_command
from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.spark.secrets import without_secrets

if TYPE_CHECKING:
    from pyspark import SparkContext
    from pyspark.conf import SparkConf
    from pyspark.sql import SparkSession

_LOG4J: Final = """\
rootLogger.level = error
rootLogger.appenderRef.stderr.ref = stderr
appender.stderr.type = Console
appender.stderr.name = stderr
appender.stderr.target = SYSTEM_ERR
appender.stderr.layout.type = PatternLayout
appender.stderr.layout.pattern = %d{yyyy-MM-dd'T'HH:mm:ss} %p %c{1} %m%n%throwable{short.message}
"""
_QUICK_JVM: Final = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"
_LONG_JVM: Final = "-XX:+UseParallelGC"
_ROOMY_JVM: Final = "-XX:ReservedCodeCacheSize=240m -XX:MetaspaceSize=256m"
"""A larger code cache: with one compiler Java reserves 48 MiB, and keeps recompiling Spark."""
CONNECT: Final = "sc://"
"""How the address of a Spark Connect server begins."""
_DELTA: Final = "io.delta.sql.DeltaSparkSessionExtension"
_CATALOG: Final = "org.apache.spark.sql.delta.catalog.DeltaCatalog"
_CONNECT_MODE: Final = "SPARK_CONNECT_MODE_ENABLED"
"""The variable that PySpark sets while this process is a Spark Connect client."""
_SUBMITTED: Final = "PYSPARK_GATEWAY_PORT"
"""The variable in which spark-submit passes a job the port of its JVM."""
_CONNECT_PORT: Final = 15_002
"""The default port of a Spark Connect server."""
_REACH_S: Final = 10
_END_S: Final = 30
"""Longest wait for the JVM to end, seconds."""
_LOG_TAIL: Final = 600
_EXTRA: Final = "luxrelay[archive]"


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionConfig:
    """How Spark runs."""

    master: str = field(default="local[2]", repr=False)  # may carry a token
    """Spark master; ``local[n]`` runs n tasks in one JVM here, ``sc://host:port`` names a Spark
    Connect server."""
    tasks: int = 2
    """Shuffle partitions, and parallel tasks of a read; 1 to 1,024."""
    driver_memory_mb: int = 1_024
    """Heap of the JVM, MiB; 512 or more."""
    quick: bool = True
    """Compile less: starts faster and takes half the CPU in runs of a minute, slower in long."""
    jar_folders: tuple[Path, ...] | None = None
    """Where the Delta jars are looked for; LUXRELAY_JARS and this environment when not given."""
    log_file: Path | None = None
    """Where Spark's output goes; a temporary file that ends with the session when not given."""
    options: tuple[tuple[str, str], ...] = ()
    """Further Spark settings; they win over ours."""
    shows_warnings: bool = True
    """Log the source's warnings in this process too, if the session has started the JVM."""

    @property
    def remote(self) -> bool:
        """True when the master is a Spark Connect server."""
        return self.master.startswith(CONNECT)

    def __post_init__(self) -> None:
        """Refuse what Spark would refuse less clearly."""
        if not 1 <= self.tasks <= 1_024:
            raise ArchiveArgumentError("tasks must be 1 to 1,024", where="SessionConfig.tasks")
        if self.driver_memory_mb < 512:
            raise ArchiveArgumentError(
                "driver_memory_mb must be 512 or more", where="SessionConfig.driver_memory_mb"
            )


class ArchiveSession:
    """A running Spark that knows Delta and the source ``luxrelay``; a context manager.

    Args:
        config: How Spark runs; import ``SessionConfig`` from ``luxrelay.archive.session``.

    Raises:
        ArchiveError: ``archive.setup``: PySpark, Java or the jars are missing, or Spark does not
            start; the text says which and what to do.

    """

    def __init__(self, config: SessionConfig | None = None) -> None:
        self.config = config or SessionConfig()
        _require_pyspark()
        self._submitted = _SUBMITTED in os.environ and not self.config.remote
        if not self.config.remote and not self._submitted:
            _require_own_spark()
        self._work: Path | None = Path(tempfile.mkdtemp(prefix="luxrelay-spark-"))
        self._python = os.environ.get("PYSPARK_PYTHON")
        self._connect_mode = os.environ.get(_CONNECT_MODE)
        self._gateway: Any = None
        self._warnings: SourceWarnings | None = None
        try:
            if self.config.remote:
                self.spark: SparkSession = _connect(self.config)
            elif self._submitted:
                self.spark = self._submit()
            else:
                self.spark = self._start(self._work)
                register_source(self.spark)
        except BaseException:
            self.close()
            raise

    @classmethod
    def attach(cls, spark: SparkSession, *, tasks: int = 2) -> ArchiveSession:
        """Return a session on top of ``spark``, which the caller remains responsible for stopping.

        Args:
            spark: A session with Delta's extension and catalog.
            tasks: Parallel tasks of a read.
        """
        _require_version()
        session = cls.__new__(cls)
        session.config = SessionConfig(tasks=tasks)
        session.spark = spark
        session._work = None  # noqa: SLF001  # our own instance
        session._gateway = None  # noqa: SLF001  # as above
        session._submitted = False  # noqa: SLF001  # as above
        register_source(spark)
        return session

    def restart(self) -> bool:
        """Replace the JVM, and with it ``spark``; False where this session did not start one.

        Each streaming query of a Python source leaves sockets and threads behind in Spark 4.2.

        Raises:
            ArchiveError: ``archive.setup``: Spark does not start again.

        """
        if self._gateway is None or self._work is None:
            return False
        _stop(self.spark.sparkContext)
        gateway, self._gateway = self._gateway, None
        _end_gateway(gateway)
        self.spark = self._start(self._work)
        register_source(self.spark)
        return True

    def _has_died(self) -> bool:
        """Return whether the JVM that this session started has ended by itself."""
        return self._gateway is not None and self._gateway.proc.poll() is not None

    def close(self) -> None:
        """End Spark and its JVM and remove its temporary files; may be called twice."""
        if self._work is None:
            return
        work, self._work = self._work, None
        if self.config.remote:
            spark = getattr(self, "spark", None)
            if spark is not None:
                spark.stop()
            _restore(_CONNECT_MODE, self._connect_mode)  # else PySpark starts no JVM here again
            shutil.rmtree(work, ignore_errors=True)
            return
        from pyspark import SparkContext  # noqa: PLC0415  # heavy, and present by now

        context = SparkContext._active_spark_context  # noqa: SLF001  # no public way to ask
        if context is not None and (self._gateway is not None or self._submitted):
            _stop(context)  # a JVM that spark-submit began ends with spark-submit
        _end_gateway(self._gateway)
        if self._warnings:
            self._warnings.close()
        _restore("PYSPARK_PYTHON", self._python)
        shutil.rmtree(work, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _submit(self) -> SparkSession:
        """Return the session of a job of spark-submit, when it has what an archive needs."""
        from pyspark import SparkContext  # noqa: PLC0415  # heavy; its absence was reported
        from pyspark.sql import SparkSession  # noqa: PLC0415  # as above

        os.environ["PYSPARK_PYTHON"] = sys.executable
        is_new = SparkContext._active_spark_context is None  # noqa: SLF001  # no public way to ask
        spark = SparkSession.builder.appName("luxrelay").getOrCreate()
        try:
            _prepare(spark, self.config, "spark-submit", is_new=is_new)
        except BaseException:
            spark.stop()
            raise
        return spark

    def _start(self, work: Path) -> SparkSession:
        from pyspark import SparkContext  # noqa: PLC0415  # heavy; its absence was reported
        from pyspark.errors import PySparkException  # noqa: PLC0415  # as above
        from pyspark.java_gateway import launch_gateway  # noqa: PLC0415  # as above
        from pyspark.sql import SparkSession  # noqa: PLC0415  # as above

        if SparkContext._active_spark_context is not None:  # noqa: SLF001  # no public way to ask
            raise _another()
        # Executors and the planner are Python processes: they must be this Python.
        os.environ["PYSPARK_PYTHON"] = sys.executable
        conf = self._conf(work)
        log = self.config.log_file or work / "spark.log"
        interrupt = signal.getsignal(signal.SIGINT)
        # Other cluster managers ship the zipped PySpark to their executors.
        direct = self.config.master.startswith(("local", "spark://"))
        with log.open("ab") as sink, jvm_locale(), unzipped_home(work) if direct else nullcontext():
            if self.config.shows_warnings and self._warnings is None and fs.is_file(log):
                self._warnings = SourceWarnings(log)
            try:
                self._gateway = launch_gateway(  # type: ignore[no-untyped-call]  # PySpark's
                    conf, {"stdout": sink, "stderr": sink}
                )
                SparkContext(conf=conf, gateway=self._gateway)
            except PySparkException as error:
                tail = without_secrets(log.read_text(errors="replace")).strip()[-_LOG_TAIL:]
                raise ArchiveError(
                    f"Spark does not start: {tail or without_secrets(str(error))}", where=str(log)
                ) from None
        # PySpark takes Ctrl-C to cancel its jobs; a program with a handler of its own keeps that.
        if _is_own(interrupt) and signal.getsignal(signal.SIGINT) is not interrupt:
            signal.signal(signal.SIGINT, interrupt)
        return SparkSession.builder.getOrCreate()

    def _conf(self, work: Path) -> SparkConf:
        from pyspark.conf import SparkConf  # noqa: PLC0415  # heavy; its absence was reported

        conf = SparkConf()
        conf.setMaster(self.config.master).setAppName("luxrelay")
        for key, value in spark_settings(self.config, work):
            conf.set(key, value)
        folders = jar_folders() if self.config.jar_folders is None else self.config.jar_folders
        if jars := find_jars(folders):
            jars += find_s3_jars(folders)
        for key, value in jar_settings(jars, local=self.config.master.startswith("local")):
            conf.set(key, value)
        for key, value in self.config.options:
            conf.set(key, value)
        return conf


def _connect(config: SessionConfig) -> SparkSession:
    """Return a session of our own on a Spark Connect server that has what an archive needs.

    It ends with any error: left open it would stay PySpark's default, at an address given up.
    """
    from pyspark import SparkContext  # noqa: PLC0415  # heavy; its absence was reported
    from pyspark.errors import PySparkException  # noqa: PLC0415  # heavy; its absence was reported
    from pyspark.sql import SparkSession  # noqa: PLC0415  # as above

    if SparkContext._active_spark_context is not None:  # noqa: SLF001  # no public way to ask
        raise _another()
    _reach(config.master)  # PySpark would try again for minutes
    try:
        spark = SparkSession.builder.remote(config.master).create()
        try:
            _prepare(spark, config, "the Spark Connect server")
        except BaseException:
            spark.stop()
            raise
    except ImportError as error:  # PySpark's own, of a package that only its client needs
        raise ArchiveError(
            f"Spark Connect needs more packages: {error}",
            where=sys.prefix,
            hint=install_command("luxrelay[archive,connect]"),
        ) from None
    except PySparkException as error:
        lines = _hidden(str(error), config.master).strip().splitlines() or [type(error).__name__]
        raise ArchiveError(
            f"the Spark Connect server cannot be used: {lines[0][:_LOG_TAIL]}",
            where=_server(config.master),
            hint="start it, or name its address",
        ) from None
    return spark


def _prepare(
    spark: SparkSession, config: SessionConfig, whose: str, *, is_new: bool = True
) -> None:
    """Check that an external session has Delta, then apply our settings and register the source."""
    if _DELTA not in (spark.conf.get("spark.sql.extensions", "") or ""):
        raise ArchiveError(
            f"{whose} runs without Delta",
            where=_server(config.master) if config.remote else "spark.sql.extensions",
            hint=f"start it with spark.sql.extensions={_DELTA}, its catalog and its jars",
        )
    # A session that the job already had keeps its time zone, for example.
    for key, value in (*(session_settings(config) if is_new else ()), *config.options):
        spark.conf.set(key, value)
    register_source(spark)


def _is_own(handler: object) -> bool:
    """Return whether a signal's handler is neither Python's nor that of an earlier session."""
    return isinstance(handler, FunctionType) and not handler.__module__.startswith("pyspark")


def _starts_own_jvm(master: str) -> bool:
    """Return whether a session would start Spark itself, and so choose its static settings."""
    return not master.startswith(CONNECT) and _SUBMITTED not in os.environ


def _another() -> ArchiveError:
    return ArchiveError(
        "another Spark session is running in this process",
        hint="stop it, or use ArchiveSession.attach(spark)",
    )


def _server(master: str) -> str:
    """Return host and port of a Spark Connect address, whose parameters may hold a token."""
    return CONNECT + re.split(r"[/;?#]", master.removeprefix(CONNECT))[0].rpartition("@")[2]


def _hidden(text: str, master: str) -> str:
    """Return a text without secrets, nor the parameters of a Spark Connect address."""
    for parameter in master.split(";")[1:]:
        name, _, value = parameter.partition("=")
        secret = value if re.search("token|auth", name, re.IGNORECASE) else parameter
        text = text.replace(secret, "…") if secret else text
    return without_secrets(text)


def _reach(master: str) -> None:
    """Raise if the Spark Connect server does not accept a connection."""
    try:
        address = urlsplit(_server(master))
        place = (address.hostname or "", address.port or _CONNECT_PORT)
        socket.create_connection(place, timeout=_REACH_S).close()
    except (OSError, ValueError) as error:
        raise ArchiveError(
            f"the Spark Connect server cannot be reached: {error}",
            where=_server(master),
            hint="start it, or name its address as sc://host:port",
        ) from None


def _restore(name: str, value: str | None) -> None:
    """Restore an environment variable; None removes it."""
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value


def session_settings(config: SessionConfig) -> list[tuple[str, str]]:
    """Return the settings that a session has for itself, on a server that others use too."""
    return [
        ("spark.sql.session.timeZone", "UTC"),
        ("spark.sql.shuffle.partitions", str(config.tasks)),
        *BOUNDS.items(),
    ]


def register_source(spark: SparkSession) -> None:
    """Register the formats ``luxrelay`` and ``luxrelay-segments``; idempotent."""
    from luxrelay.spark.source.pyspark import require_spark  # noqa: PLC0415  # heavy

    require_spark()
    require_spark(spark.version)  # with Spark Connect, that of the server
    from luxrelay.spark.source.data_source import LuxRelaySource, SourceWithoutTables  # noqa: PLC0415
    from luxrelay.spark.source.segments import SegmentSource  # noqa: PLC0415  # imports pyspark

    has_tables = spark.conf.get("spark.sql.catalog.spark_catalog", None) in {None, "builtin"}
    for source in (LuxRelaySource if has_tables else SourceWithoutTables, SegmentSource):
        spark.dataSource.register(source)


def spark_settings(config: SessionConfig, work: Path) -> list[tuple[str, str]]:
    """Return the settings of a session whose temporary files lie in ``work``."""
    log4j = work / "log4j2.properties"
    log4j.write_text(_LOG4J, encoding="utf-8")
    jvm = f'-Dlog4j2.configurationFile="{log4j.as_uri()}" {_ROOMY_JVM}'
    settings = {
        "spark.driver.memory": f"{config.driver_memory_mb}m",
        "spark.driver.extraJavaOptions": f"{jvm} {_QUICK_JVM if config.quick else _LONG_JVM}",
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
        # Spark keeps these for its UI even without one, and a standing query makes them for ever.
        "spark.ui.retainedJobs": "100",
        "spark.ui.retainedStages": "100",
        "spark.sql.ui.retainedExecutions": "10",
        # Shuffle files, which may hold erased rows, are removed after a full collection.
        "spark.cleaner.periodicGC.interval": "5min",
        "spark.local.dir": str(work / "local"),
        "spark.sql.warehouse.dir": str(work / "warehouse"),
        "spark.sql.extensions": _DELTA,
        "spark.sql.catalog.spark_catalog": _CATALOG,
        **dict(s3a_settings(os.environ)),
        **dict(session_settings(config)),
    }
    if config.master.startswith(("local", "spark://127.0.0.1:", "spark://localhost:")):
        settings["spark.driver.bindAddress"] = "127.0.0.1"
        settings["spark.driver.host"] = "127.0.0.1"
    return list(settings.items())


def jar_settings(jars: Sequence[Path], *, local: bool) -> list[tuple[str, str]]:
    """Return how Spark gets at the Delta jars: from files, else by its own resolver."""
    if not jars:
        return [("spark.jars.packages", jar_set().coordinate), ("spark.jars.excludes", EXCLUDES)]
    if local:
        return [("spark.driver.extraClassPath", os.pathsep.join(map(str, jars)))]
    return [("spark.jars", ",".join(map(str, jars)))]


def _require_pyspark() -> None:
    try:
        import pyarrow as pa  # noqa: F401, PLC0415  # asked whether they are there
        import pyspark  # noqa: F401, PLC0415
    except ImportError as error:
        raise ArchiveError(
            f"Python package {error.name} is not installed",
            where=sys.prefix,
            hint=install_command(_EXTRA),
        ) from None
    _require_version()


def _require_own_spark() -> None:
    """Raise unless the Spark that would be started is that of PySpark, and Java is there."""
    import pyspark  # noqa: PLC0415  # heavy; its absence was reported

    home = os.environ.get("SPARK_HOME", "")
    if home and not list(fs.glob(Path(home, "jars"), f"spark-core_*-{pyspark.__version__}.jar")):
        raise ArchiveError(
            f"SPARK_HOME is not Spark {pyspark.__version__}",
            where=home,
            hint="unset SPARK_HOME; pyspark brings its own Spark",
        )
    find_java()


def _require_version() -> None:
    from luxrelay.spark.source.pyspark import require_spark  # noqa: PLC0415  # heavy

    require_spark(hint=f"{install_command(_EXTRA)} in an environment of its own")


def _stop(context: SparkContext) -> None:
    """Stop a context whose JVM may have died; PySpark then cleans up at the second call."""
    keep_texts()
    with suppress(ConnectionError):
        context.stop()
    context.stop()


def _end_gateway(gateway: Any) -> None:
    """End a JVM that we started; without this it lives as long as this process."""
    if gateway is None:
        return
    from pyspark import SparkContext  # noqa: PLC0415  # heavy, and present by now

    gateway.shutdown()
    gateway.proc.stdin.close()  # the JVM ends when its standard input does
    try:
        gateway.proc.wait(timeout=_END_S)
    except subprocess.TimeoutExpired:
        gateway.proc.kill()
    # PySpark keeps the gateway in the class for the next context, which would find it dead.
    SparkContext._gateway = None  # noqa: SLF001  # no public way to forget it
    SparkContext._jvm = None  # noqa: SLF001  # as above
