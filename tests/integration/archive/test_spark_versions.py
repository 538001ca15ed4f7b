"""Source and sink in a user's own session, on each PySpark that they support."""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path

import psutil
import pytest
from released_programs import versions_of
from sink_relay import SinkRelay

from luxrelay import Client
from luxrelay.archive import task_key
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.client.connection import Contexts, RelayContext
from luxrelay.keyfile import create_key_file

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
ROOT = Path(__file__).resolve().parents[3]
VERSIONS = ["4.2", "4.3"]
WAIT_S = 900
NOT_INSTALLED = ("delta", "deltalake", "matplotlib", "obstore", "pandas")
"""What the extra archive brings, and a user's own Spark need not have."""
LINK_HOME = """
import pathlib, sys
from luxrelay.archive.spark_home import _linked
assert _linked(pathlib.Path(sys.argv[1]))
"""


def environment(folder, version=None):
    """Return the variables of a job on that PySpark; by default on this environment's."""
    hidden = folder / "hidden"
    hidden.mkdir()
    for name in NOT_INSTALLED:
        (hidden / f"{name}.py").write_text(f"raise ModuleNotFoundError(name={name!r})")
    path = [hidden]
    if version:
        path.append(ROOT / ".make" / f"pyspark-{version}")
        assert (path[-1] / "pyspark").is_dir(), "make nightly PART=long-spark installs it"
    variables = os.environ | {
        "PYTHONPATH": os.pathsep.join(map(str, path)),
        "PYSPARK_PYTHON": sys.executable,
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_SUBMIT_OPTS": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
    }
    # Spark gives its Python ten seconds to start, which compiling a zipped PySpark may use up.
    command = [sys.executable, "-c", LINK_HOME, folder / "spark-home"]
    subprocess.run(command, env=variables, check=True, timeout=WAIT_S)
    return variables | {"SPARK_HOME": str(folder / "spark-home")}


@contextmanager
def job(folder, variables, *arguments):
    """Run Python in the folder; whatever it has started is killed in the end."""
    with (folder / "log").open("ab") as log:
        process = subprocess.Popen(
            [sys.executable, *arguments], cwd=folder, env=variables, stdout=log, stderr=log
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            parent = psutil.Process(process.pid)
            family = [parent, *parent.children(recursive=True)]
            for each in family:
                with suppress(psutil.NoSuchProcess):
                    each.kill()
        process.wait(60)


def log_of(folder):
    return (folder / "log").read_text(errors="replace")


@pytest.mark.parametrize("version", VERSIONS)
def test_source_and_sink(version, new_node, tmp_path):
    relay = SinkRelay(new_node("relay"))
    arguments = (ROOT / "tests/support/own_spark_job.py", relay.sync, json.dumps(relay.options))

    with job(tmp_path, environment(tmp_path, version), *arguments) as process:
        assert process.wait(WAIT_S) == 0, log_of(tmp_path)[-6_000:]

    log = log_of(tmp_path)
    seen = json.loads(log.partition("\nSEEN ")[2].splitlines()[0])
    numbers = [b"%d" % n for n in range(8)]
    assert [each[:3] for each in seen["version"]] == [version] * 2
    assert seen["read"] == [["/in", str(n)] for n in range(4)]
    assert (seen["times"], seen["table"]) == ("timestamp", 8)
    assert relay.payloads("/in") == relay.payloads("/checkpoint") == numbers
    assert len(relay.lanes("/checkpoint")) <= 2  # three micro-batches in two runs
    assert relay.payloads("/complete") == [b"8"]
    of_query = {task_key(relay.key, seen["query"], n).public_field for n in range(2)}
    assert relay.lanes("/each").keys() <= of_query  # so few rows may be one partition
    assert relay.payloads("/each") == numbers
    assert seen["job"] == ["job", {"k": "v"}, "one", 1.5]
    assert ("would not be sent" in seen["copied"], seen["derived"]) == (True, None)
    assert "a topic cannot be overwritten" in seen["overwrite"]
    assert relay.payloads("/limited") == numbers
    assert seen["limited"] == [[5, 3], [3, 0]]
    assert seen["filtered"][0] == seen["filtered"][1] != []
    assert relay.token not in log
    assert relay.key.seed.hex() not in log


@pytest.mark.parametrize("version", VERSIONS)
def test_failed_batches_and_a_killed_driver_lose_nothing(version, new_node, tmp_path, eventually):
    relay, variables = SinkRelay(new_node("relay")), environment(tmp_path, version)
    arguments = (ROOT / "tests/support/killed_spark_job.py", relay.sync, json.dumps(relay.options))
    sent = [str(n).ljust(10_000) for n in range(8)]
    with Client(relay.connection) as client:
        for text in sent:
            client.publish("/in", text)

    with job(tmp_path, variables, *arguments) as process:
        eventually(lambda: (tmp_path / "hangs").exists() or process.poll() is not None, WAIT_S)
        assert process.poll() is None, log_of(tmp_path)[-6_000:]
    with job(tmp_path, variables, *arguments) as process:
        assert process.wait(WAIT_S) == 0, log_of(tmp_path)[-6_000:]

    attempts = [json.loads(line) for line in (tmp_path / "attempts").read_text().splitlines()]
    assert attempts == [[n, [2 * n, 2 * n + 1]] for n in (0, 0, 1, 1, 2, 2, 3)]
    # The driver was killed after it had published batch 2.
    assert relay.payloads("/out") == sorted(text.encode() for text in sent + sent[4:6])


@pytest.mark.parametrize("text", versions_of("examples/spark_window_counts.py"))
def test_the_example_loses_no_window_when_it_is_killed(
    text, new_node, tmp_path, monkeypatch, eventually
):
    relay, counted = SinkRelay(new_node("relay")), Counter()
    (tmp_path / "counts.py").write_text(text.replace("127.0.0.1:9641", relay.sync))
    create_key_file(tmp_path / "counts.pem", SigningKey.generate())
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with Contexts.changed() as contexts:  # as `luxrelay dev` does
        contexts.put("dev", RelayContext(relay.options["gateway"], relay.token))
        contexts.current = "dev"
    variables = environment(tmp_path)

    def say(*ahead_s):
        """Publish with clocks that are off by as much as a relay allows, to fill more windows."""
        for seconds in ahead_s:
            signed_ms = time.time_ns() // 10**6 + seconds * 1000
            signer = LaneSigner(SigningKey.generate(), topic_namespace("/chat/1/room"))
            with relay.connection.client() as client:
                assert client.publish([signer.sign(b"hi", signed_ms)])[0].stored
            counted[signed_ms // 10_000 * 10] += 1

    def published(process):
        assert process.poll() is None, log_of(tmp_path)[-6_000:]
        said = map(json.loads, relay.payloads("/chat/1/counts"))
        return [(int(datetime.fromisoformat(x["start"]).timestamp()), x["count"]) for x in said]

    say(-24, -24, -22, -14, -14, -14, -4, 6, 6, 24)
    with job(tmp_path, variables, "counts.py") as process:
        before = eventually(lambda: published(process), WAIT_S, every_s=0.2)
    # The worst moment: the counts are published, and Spark has not yet noted it.
    last = max(int(each.name) for each in (tmp_path / "counts-checkpoint/offsets").glob("[0-9]*"))
    for name in (f"{last}", f".{last}.crc"):
        (tmp_path / "counts-checkpoint/commits" / name).unlink(missing_ok=True)
    say(0, 0, 0, 10)
    awaited = set(counted)

    def all_closed():
        say(24)  # moves the watermark
        found = published(process)
        return found if awaited <= {start for start, _ in found} else None

    with job(tmp_path, variables, "counts.py") as process:
        after = eventually(all_closed, WAIT_S, every_s=3)

    assert len(text.splitlines()) <= 25
    assert after == [(start, counted[start]) for start, _ in after]
    assert all(after.count(window) == 2 for window in before)
