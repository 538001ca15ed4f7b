"""A real S3 server on the loopback: versitygw over a folder, built by `make spark`."""

import os
import secrets
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil

PROGRAM = Path(__file__).resolve().parents[2] / ".make" / "s3" / "versitygw"
BUCKET = "history"
START_S = 60


@dataclass(frozen=True)
class ObjectStore:
    """A server with one bucket."""

    environ: dict[str, str]
    """What a client needs in its environment."""
    disk: Path
    """The folder in which it keeps the bucket's objects, each as a file."""
    pid: int

    def root(self) -> str:
        """Return a prefix that nobody has used."""
        return f"s3://{BUCKET}/team/{secrets.token_hex(4)}"

    def on_disk(self, root: str) -> Path:
        """Return the server's folder of a prefix, for a look behind its back."""
        return self.disk / root.removeprefix(f"s3://{BUCKET}/")


@contextmanager
def object_store(folder: Path) -> Iterator[ObjectStore]:
    """Run a server in a folder, whose file system must have extended attributes."""
    assert PROGRAM.exists(), (
        "the S3 server of the tests is not built: run `make .make/s3-server`, with Go"
    )
    (folder / "objects" / BUCKET).mkdir(parents=True)
    access, secret = secrets.token_hex(8), secrets.token_hex(16)
    words = [PROGRAM, "--port", "127.0.0.1:0", "--quiet", "posix", folder / "objects"]
    environ = os.environ | {"ROOT_ACCESS_KEY": access, "ROOT_SECRET_KEY": secret}
    with (
        (folder / "server.log").open("wb") as log,
        subprocess.Popen(words, env=environ, stdout=log, stderr=log) as process,
    ):
        try:
            until = time.monotonic() + START_S
            while not (sockets := psutil.Process(process.pid).net_connections()):
                assert process.poll() is None, (folder / "server.log").read_text()
                assert time.monotonic() < until
                time.sleep(0.02)
            variables = {
                "AWS_ENDPOINT_URL": f"http://127.0.0.1:{sockets[0].laddr.port}",
                "AWS_REGION": "us-east-1",
                "AWS_ACCESS_KEY_ID": access,
                "AWS_SECRET_ACCESS_KEY": secret,
            }
            yield ObjectStore(variables, folder / "objects" / BUCKET, process.pid)
        finally:
            process.kill()
