"""A PostgreSQL server of a test's own, on loopback."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import psycopg
from ports import held_port

_DEBIAN = map(str, Path("/usr/lib/postgresql").glob("*/bin"))
INITDB = shutil.which("initdb", path=os.pathsep.join([*_DEBIAN, *os.get_exec_path()]))
"""None if PostgreSQL is not installed."""


@contextmanager
def postgres_server():
    """Yield the URL of an empty database."""
    user = "nobody" if os.geteuid() == 0 else None  # the server refuses to run as root
    with tempfile.TemporaryDirectory() as folder:  # pytest's are closed to other users
        if user:
            shutil.chown(folder, user)
        options = {"user": user, "cwd": folder, "stdout": subprocess.DEVNULL}
        words = "--username=test", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"
        subprocess.run([INITDB, *words, "data"], check=True, timeout=180, **options)
        port = held_port()
        words = "-D", "data", "-h", "127.0.0.1", "-p", str(port), "-k", "", "-F"
        server = subprocess.Popen([Path(INITDB).resolve().with_name("postgres"), *words], **options)
        try:
            url = f"postgresql://test@127.0.0.1:{port}/postgres"
            _wait_for(server, url)
            yield url
        finally:
            server.send_signal(signal.SIGINT)  # it also ends the sessions
            server.wait(180)


def _wait_for(server, url):
    deadline = time.monotonic() + 180
    while True:
        try:
            psycopg.connect(url).close()
        except psycopg.OperationalError:
            if server.poll() is not None or time.monotonic() > deadline:
                raise
            time.sleep(0.1)
        else:
            return
