"""The commands and the relay of the release that writes a fixture."""

import json
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path


def command(*arguments, status=0):
    """Return what a command of the release prints."""
    line = [sys.executable, "-m", "luxrelay", *map(str, arguments)]
    done = subprocess.run(line, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == status, (arguments, done.stderr)
    return done.stdout


@contextmanager
def relay(end):
    """Run the relay until the signal ``end``; yield its addresses."""
    runtime = Path("data/runtime.json").resolve()
    runtime.unlink(missing_ok=True)
    line = [sys.executable, "-m", "luxrelay", "node", "run", "--config", "relay.toml"]
    with subprocess.Popen(line, stderr=subprocess.DEVNULL) as process:
        try:
            deadline = time.monotonic() + 300
            while not runtime.exists():
                assert process.poll() is None
                assert time.monotonic() < deadline
                time.sleep(0.1)
            yield json.loads(runtime.read_text())
        finally:
            process.send_signal(end)
    runtime.unlink(missing_ok=True)
