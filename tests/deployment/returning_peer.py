"""Stops a relay for two minutes while one sync client keeps asking it, as a peer does.

Prints the seconds from when the relay is healthy again until that client has an answer.
"""

import subprocess
import time
from pathlib import Path

from luxrelay.errors import SyncUnreachableError
from luxrelay.sync import ClientTls
from luxrelay.sync.rpc.readiness import ReadinessClient


def answers() -> bool:
    time.sleep(0.5)
    try:
        client.is_ready()
    except SyncUnreachableError:
        return False
    return True


def compose(*words: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(["docker", "compose", *words, "relay-3"])  # noqa: S607  the sandbox's


tls = ClientTls.from_files(*(Path("spark", x) for x in ("ca.pem", "client.pem", "client.key")))
with ReadinessClient("relay-3:9641", tls=tls) as client:
    assert answers()
    assert compose("stop").wait() == 0
    until = time.monotonic() + 120
    while time.monotonic() < until:
        assert not answers()
    starting = compose("up", "-d", "--wait")
    while starting.poll() is None:
        answers()
    healthy_at = time.monotonic()
    while not answers() and time.monotonic() < healthy_at + 180:
        pass
    print(time.monotonic() - healthy_at)
