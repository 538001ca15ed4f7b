"""Install the benchmarks' peers: Redis by the distribution, NATS by Go, and Kafka by Maven and pip.

What is there already is left alone. A peer that cannot be installed is named; the benchmarks then
say so in their table in place of its ratio.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[1] / ".peers"
NATS = "github.com/nats-io/nats-server/v2@v2.15.4"
GO_PLACES = ("/usr/local/go/bin/go", "/usr/lib/go/bin/go")
KAFKA = "org.apache.kafka:kafka_2.13:4.4.0"
KAFKA_MIRROR = "org.apache.kafka:connect-mirror:4.4.0"
KAFKA_CLIENT = "confluent-kafka==2.16.2"
KAFKA_CLIENT_FOLDER = FOLDER.parents[1] / ".make" / "kafka-python"
"""Outside bench, where every Python file is checked as ours."""
KAFKA_CONNECTOR = "org.apache.spark:spark-sql-kafka-0-10_2.13"


def redis() -> None:
    """Install redis-server by apt."""
    if shutil.which("redis-server"):
        return
    for command in (["apt-get", "update"], ["apt-get", "install", "--yes", "redis-server"]):
        subprocess.run(
            [*command, "-qq"],
            env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"},
            stdout=subprocess.DEVNULL,
            check=True,
        )


def nats() -> None:
    """Build nats-server from its module."""
    if (FOLDER / "nats-server").exists():
        return
    go = shutil.which("go") or next((place for place in GO_PLACES if Path(place).exists()), None)
    if go is None:
        raise FileNotFoundError("the Go toolchain")
    subprocess.run([go, "install", NATS], env={**os.environ, "GOBIN": str(FOLDER)}, check=True)


def _fetch_jars(coordinate: str, folder: Path, *options: str) -> None:
    """Make a folder with the jars of an artifact and its dependencies, whole or not at all."""
    if folder.exists():
        return
    tags = "<groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>".format
    with tempfile.TemporaryDirectory(dir=FOLDER) as work:
        pom, jars = Path(work, "pom.xml"), Path(work, "jars")
        pom.write_text(
            f"<project><modelVersion>4.0.0</modelVersion>{tags('luxrelay', 'peers', 1)}"
            f"<dependencies><dependency>{tags(*coordinate.split(':'))}</dependency></dependencies>"
            "</project>"
        )
        goal = "dependency:copy-dependencies", "-DincludeScope=runtime", f"-DoutputDirectory={jars}"
        subprocess.run(["mvn", "-q", "-B", "-f", pom, *goal, *options], check=True)  # noqa: S607
        jars.rename(folder)


def kafka() -> None:
    """Fetch the broker, MirrorMaker 2, the client for Python, and the connector for our Spark."""
    _fetch_jars(KAFKA, FOLDER / "kafka")
    _fetch_jars(KAFKA_MIRROR, FOLDER / "kafka-mirror")
    # Spark has the connector's other dependencies itself.
    own = "spark-sql-kafka-0-10_2.13,spark-token-provider-kafka-0-10_2.13,kafka-clients"
    connector = f"{KAFKA_CONNECTOR}:{version('pyspark')}"
    _fetch_jars(connector, FOLDER / "kafka-spark", f"-DincludeArtifactIds={own},commons-pool2")
    if not KAFKA_CLIENT_FOLDER.exists():
        pip = sys.executable, "-m", "pip", "install", "--quiet", "--target", KAFKA_CLIENT_FOLDER
        subprocess.run([*pip, KAFKA_CLIENT], check=True)


def main() -> None:
    """Install all; say which failed."""
    FOLDER.mkdir(exist_ok=True)
    for install in (redis, nats, kafka):
        try:
            install()
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"{install.__name__} is not installed: {error}", file=sys.stderr)


if __name__ == "__main__":
    main()
