"""A standalone Spark cluster as processes on the loopback, for benchmarks and tests."""

import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import psutil
import pyspark

WAIT_S = 900
"""Longest that a part of Spark may take to start."""


class Daemon:
    """A part of Spark as a process."""

    def __init__(self, log: Path, says: str, *command: str, memory: str) -> None:
        environment = os.environ | {
            "SPARK_LOCAL_IP": "127.0.0.1",
            "SPARK_DAEMON_MEMORY": memory,
            "SPARK_DAEMON_JAVA_OPTS": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
            "SPARK_WORKER_DIR": str(log.with_suffix("")),
            "PYSPARK_PYTHON": sys.executable,
        }
        home = Path(pyspark.__file__).parent
        self.process = subprocess.Popen(
            [home / "bin" / "spark-class", *command],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.found = ""
        self._told = threading.Event()
        # Reads on for ever: a pipe that nobody reads would stop the process.
        self._log = log
        self._reader = threading.Thread(target=self._read, args=(log, says))
        self._reader.start()

    def wait(self) -> None:
        """Return when it has said that it serves."""
        self._told.wait(WAIT_S)
        assert self.found, self._log.read_text()[-2_000:]

    def _read(self, log: Path, says: str) -> None:
        assert self.process.stdout is not None
        with log.open("w", buffering=1) as file:
            for line in self.process.stdout:
                file.write(line)
                found = re.search(says, line)
                if found is not None and not self.found:
                    self.found = found[1]
                    self._told.set()
        self._told.set()

    def close(self) -> None:
        """End it and what it has started."""
        for child in psutil.Process(self.process.pid).children(recursive=True):
            child.kill()
        self.process.kill()
        self.process.wait(60)
        self._reader.join(60)
        assert self.process.stdout is not None
        self.process.stdout.close()


def starter(stack: ExitStack, folder: Path) -> Callable[..., Daemon]:
    """Return what starts parts of Spark that end with ``stack``; their logs go into ``folder``."""

    def start(name: str, says: str, *command: str, memory: str = "256m") -> Daemon:
        started = Daemon(folder / f"{name}.log", says, *command, memory=memory)
        stack.callback(started.close)
        started.wait()
        return started

    return start


def standalone(daemon: Callable[..., Daemon], memory: str = "600m") -> tuple[str, list[Daemon]]:
    """Start a master and two workers; return its address, and them."""
    host = ("--host", "127.0.0.1", "--port", "0", "--webui-port", "0")
    master = daemon(
        "master", r"Starting Spark master at (spark://\S+)",
        "org.apache.spark.deploy.master.Master", *host,
    ).found  # fmt: skip
    workers = [
        daemon(
            f"worker-{number}", r"(Successfully registered)",
            "org.apache.spark.deploy.worker.Worker", *host, "--cores", "1", "--memory", memory,
            master,
        )
        for number in range(2)
    ]  # fmt: skip
    return master, workers
