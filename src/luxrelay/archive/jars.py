"""Finds and downloads the jars that the installed PySpark needs.

`python -m luxrelay.archive.jars` fills the folder once, by Maven when it is installed, else by
the Ivy that Spark carries; a second run finds everything in place and returns at once.

Only jars of the group ``io.delta`` are taken: Spark brings everything else they need, and its own
resolver fails on the whole when one foreign jar of a half-filled local repository is missing.
With ``--s3`` a folder beside them gets Hadoop's S3A with the few modules of the AWS SDK
that it calls: 16 MB, where the SDK's bundle has 654 MiB.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from luxrelay.archive.java import find_java
from luxrelay.base.os import fs
from luxrelay.base.os.installation import install_command
from luxrelay.errors import ArchiveError
from luxrelay.spark.secrets import without_secrets

EXCLUDES: Final = "org.*:*,com.*:*,io.unitycatalog:*"
"""Ivy's exclusions, as globs: everything outside the group io.delta."""
FOLDER_VARIABLE: Final = "LUXRELAY_JARS"
_HADOOP: Final = "3.5.0"
"""The Hadoop version that Spark ships, which the S3 connector must match."""
S3_JAR: Final = f"hadoop-aws-{_HADOOP}.jar"
FETCH_S: Final = 600
"""Longest that Maven may take, seconds."""
_LOG_TAIL: Final = 400
_AWS: Final = ("s3-transfer-manager", "sts", "kms", "apache-client", "netty-nio-client")
_S3_EXCLUDES: Final = (
    "software.amazon.awssdk:bundle,software.amazon.awssdk:apache5-client,"
    "org.wildfly.openssl:wildfly-openssl,io.netty:*,org.slf4j:*,org.apache.httpcomponents:*,"
    "commons-*:*"
)


class _Packages(NamedTuple):
    """The artifacts to resolve from a Maven repository."""

    coordinates: tuple[str, ...]
    groups: str
    """Beginnings of the groups whose jars are taken; Spark has the others."""
    excludes: str
    """What is not resolved, as Ivy's globs; Maven heeds those without a star."""


class JarSet(NamedTuple):
    """The jars that fit one minor version of Spark; those of several may share a folder."""

    artifact: str
    """Delta's build for that version."""
    delta: str
    """The newest release of Delta that has this build."""

    @property
    def coordinate(self) -> str:
        """The Maven coordinate of Delta."""
        return f"io.delta:{self.artifact}:{self.delta}"

    @property
    def names(self) -> tuple[str, ...]:
        """The file names of Delta's jars."""
        kernel = "delta-kernel-api", "delta-kernel-defaults", "delta-kernel-unitycatalog"
        return tuple(f"{x}-{self.delta}.jar" for x in (*kernel, self.artifact, "delta-storage"))


_JAR_SETS: Final = {
    "4.2": JarSet("delta-spark_4.2_2.13", "4.4.1"),
    "4.3": JarSet("delta-spark_4.3_2.13", "4.5.0"),
}


def jar_set() -> JarSet:
    """Return the jars for the installed PySpark; without one, those for the newest.

    Raises:
        ArchiveError: Delta has no build for this PySpark.

    """
    try:
        from pyspark.version import __version__ as version  # noqa: PLC0415  # heavy
    except ImportError:
        return _JAR_SETS[max(_JAR_SETS)]
    if found := _JAR_SETS.get(".".join(version.split(".")[:2])):
        return found
    raise ArchiveError(
        f"the archive runs on PySpark {' and '.join(_JAR_SETS)}, and this is {version}",
        where=sys.prefix,
        hint=f"install 'pyspark=={max(_JAR_SETS)}.*' in the archive's environment",
    )


def jar_folders(environ: Mapping[str, str] | None = None) -> list[Path]:
    """Return where jars are looked for, in order: LUXRELAY_JARS, then this environment's share."""
    given = os.environ if environ is None else environ
    named = given.get(FOLDER_VARIABLE, "")
    shared = Path(sys.prefix) / "share" / "luxrelay" / "jars"
    return [Path(named), shared] if named else [shared]


def find_jars(folders: Sequence[Path]) -> list[Path]:
    """Return the jars of the first folder that has all of them; an empty list without one."""
    for folder in folders:
        jars = [folder / name for name in jar_set().names]
        if all(fs.is_file(jar) and jar.stat().st_size for jar in jars):
            return jars
    return []


def fill_folder(folder: Path, *, maven: str | None = None, ivy: bool = True) -> list[Path]:
    """Return the jars in ``folder``, fetched first when one is missing.

    Args:
        folder: Made when it does not exist; other files in it stay.
        maven: The `mvn` program, or None to do without.
        ivy: Use Spark's own resolver when Maven is absent or fails.

    Raises:
        ArchiveError: neither way brought the jars.

    """
    if present := find_jars([folder]):
        return present
    wanted = jar_set()
    packages = _Packages((wanted.coordinate,), "io.delta", EXCLUDES)
    with _fetched(packages, wanted.names, folder, maven, ivy=ivy) as work:
        # One rename a jar: a reader sees a whole jar or none.
        return [(work / name).replace(folder / name) for name in wanted.names]


def find_s3_jars(folders: Sequence[Path]) -> list[Path]:
    """Return the jars for ``s3://`` of the first folder that has them; an empty list without."""
    inner = (folder / "s3" for folder in folders)
    whole = (folder for folder in inner if fs.is_file(folder / S3_JAR))
    return next((sorted(fs.glob(folder, "*.jar")) for folder in whole), [])


def fill_s3_folder(folder: Path, *, maven: str | None = None, ivy: bool = True) -> list[Path]:
    """Return the jars for ``s3://`` below ``folder``; arguments and errors of `fill_folder`."""
    if not find_s3_jars([folder]):
        sdk = (f"software.amazon.awssdk:{module}:2.59.7" for module in _AWS)
        packages = _Packages(
            (f"org.apache.hadoop:hadoop-aws:{_HADOOP}", *sdk),
            "org.apache.hadoop,software.amazon,org.reactivestreams",
            _S3_EXCLUDES,
        )
        inner = folder / "s3"
        with _fetched(packages, [S3_JAR], inner, maven, ivy=ivy) as work:
            # The one that is looked for comes last.
            for jar in sorted(fs.glob(work, "*.jar"), key=lambda jar: jar.name == S3_JAR):
                jar.replace(inner / jar.name)
    return find_s3_jars([folder])


@contextmanager
def _fetched(
    packages: _Packages, names: Sequence[str], folder: Path, maven: str | None, *, ivy: bool
) -> Iterator[Path]:
    """Yield a temporary folder in ``folder`` that has the jars of some packages."""
    folder.mkdir(parents=True, exist_ok=True)
    failures: list[str] = []
    for fetch, wanted in ((_by_maven, bool(maven)), (_by_ivy, ivy)):
        if wanted:
            with tempfile.TemporaryDirectory(prefix=".jars-", dir=folder) as work:
                failures.append(fetch(packages, Path(work), maven or ""))
                if all(fs.is_file(Path(work, name)) for name in names):
                    yield Path(work)
                    return
    raise ArchiveError(
        "the jars cannot be fetched: " + "; ".join(failures or ["no download method is available"]),
        where=packages.coordinates[0],
        hint=f"connect to a Maven repository, or put the jars into {folder}",
    )


def _pom(packages: _Packages) -> str:
    def named(coordinate: str) -> str:
        tags = zip(("groupId", "artifactId", "version"), coordinate.split(":"), strict=False)
        return "".join(f"<{tag}>{value}</{tag}>" for tag, value in tags)

    plain = (each for each in packages.excludes.split(",") if "*" not in each)
    left_out = "".join(f"<exclusion>{named(each)}</exclusion>" for each in plain)
    wanted = "".join(
        f"<dependency>{named(each)}<exclusions>{left_out}</exclusions></dependency>"
        for each in packages.coordinates
    )
    head = f"<modelVersion>4.0.0</modelVersion>{named('luxrelay:jars:1')}"
    return f"<project>{head}<dependencies>{wanted}</dependencies></project>"


def _by_maven(packages: _Packages, work: Path, maven: str) -> str:
    pom = work / "pom.xml"
    pom.write_text(_pom(packages), encoding="utf-8")
    goal, groups = "dependency:copy-dependencies", f"-DincludeGroupIds={packages.groups}"
    options = ["-DincludeScope=runtime", groups, f"-DoutputDirectory={work}"]
    try:
        done = subprocess.run(  # noqa: S603  # mvn from PATH; nothing of the command is foreign
            [maven, "-q", "-B", "-f", str(pom), goal, *options],
            capture_output=True,
            text=True,
            timeout=FETCH_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"Maven: {error}"
    return f"Maven: {without_secrets(done.stdout + done.stderr).strip()[-_LOG_TAIL:]}"


def _by_ivy(packages: _Packages, work: Path, _maven: str) -> str:
    """Resolve the packages by starting spark-submit, and stop it before it opens a session."""
    try:
        find_java()
        from pyspark.conf import SparkConf  # noqa: PLC0415  # not needed when jars are there
        from pyspark.errors import PySparkException  # noqa: PLC0415  # as above
        from pyspark.java_gateway import launch_gateway  # noqa: PLC0415  # as above
    except ImportError:
        return f"Ivy: pyspark is not installed ({install_command('luxrelay[archive]')})"
    except ArchiveError as error:
        return f"Ivy: {error}"
    log = work / "ivy.log"
    conf = SparkConf(loadDefaults=False)
    conf.set("spark.jars.ivy", str(work / "ivy"))
    conf.set("spark.jars.packages", ",".join(packages.coordinates))
    conf.set("spark.jars.excludes", packages.excludes)
    with log.open("wb") as sink:
        try:
            gateway = launch_gateway(  # type: ignore[no-untyped-call]  # PySpark's
                conf, {"stdout": sink, "stderr": sink}
            )
        except PySparkException:
            return f"Ivy: {without_secrets(log.read_text(errors='replace')).strip()[-_LOG_TAIL:]}"
        gateway.shutdown()
        gateway.proc.stdin.close()
        gateway.proc.wait(timeout=FETCH_S)
    for jar in fs.glob(work / "ivy" / "jars", "*.jar"):
        if jar.name.startswith(tuple(packages.groups.split(","))):
            shutil.move(jar, work / jar.name.partition("_")[2])
    return "Ivy: a jar is missing from what it resolved"


def main(arguments: Sequence[str] | None = None) -> int:
    """Fill the jar folder and say where it is; 0 on success, 1 with the reason on stderr."""
    parser = argparse.ArgumentParser(
        prog="python -m luxrelay.archive.jars",
        description="Fetch the Delta jars for luxrelay.archive once.",
    )
    parser.add_argument("--folder", type=Path, default=jar_folders()[0], help="destination folder")
    parser.add_argument("--without-maven", action="store_true", help="use Spark's resolver")
    parser.add_argument(
        "--s3", action="store_true", help="also fetch the jars for archives on s3://"
    )
    given = parser.parse_args(arguments)
    maven = None if given.without_maven else shutil.which("mvn")
    try:
        jars = fill_folder(given.folder, maven=maven)
        more = f" and {len(fill_s3_folder(given.folder, maven=maven))} for S3" if given.s3 else ""
    except ArchiveError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    sys.stdout.write(f"{len(jars)} jars of Delta {jar_set().delta}{more} in {given.folder}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
