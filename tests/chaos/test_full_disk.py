"""A disk that is full stops acknowledgements, not the process, and the store recovers by itself.

A file system of a few megabytes in memory, mounted in a namespace of its own; where the system does
not allow that, a limit on the size of files does what a full disk does to the log.

Source: docs/explanation/store.md.
"""

import subprocess
import sys
from pathlib import Path

import pytest

CHILD = """
import random, resource, sys
from pathlib import Path

sys.path.insert(0, sys.argv[2])
from store import NOW, PARENT, Forge

from luxrelay.errors import StoreError
from luxrelay.node.store import NamespaceQuery, PutOutcome, RelayStore, RelayStoreConfig
from luxrelay.node.store.durability import recovery

recovery.RETRY_S = 0.0
folder, limited = Path(sys.argv[1]), sys.argv[3] == "limit"
forge = Forge()
config = RelayStoreConfig(write_buffer_bytes=1 << 22, inline_blob_bytes_max=1 << 17)
filler = folder / "filler"
with RelayStore.open(folder / "store", config, now_ms=NOW) as store:
    acknowledged, faults, seq = [], 0, 0
    if limited:
        _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, hard))
    while faults < 3:
        seq += 1
        message = forge.message(seq, blob=random.Random(seq).randbytes(32768))
        try:
            assert store.put_many([message], NOW) == [PutOutcome.STORED]
            acknowledged.append(seq)
        except StoreError as error:
            assert error.code == "store.io", error
            faults += 1
            found = store.query(NamespaceQuery(namespace_id=PARENT, limit=10_000), NOW).messages
            assert {m.seq for m in found} >= set(acknowledged), "readers stopped"
    print("refused after", len(acknowledged), flush=True)
    if limited:
        resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
    else:
        filler.unlink()
    again = store.put_many([forge.message(seq + 1, blob=bytes(32768))], NOW)
    assert again == [PutOutcome.STORED], again
    assert store.stats().recovered >= 1
    found = store.query(NamespaceQuery(namespace_id=PARENT, limit=10_000), NOW).messages
    assert {m.seq for m in found} >= {*acknowledged, seq + 1}
    assert store.verify() == []
with RelayStore.open(folder / "store", config, now_ms=NOW) as store:
    assert store.verify() == []
    found = store.query(NamespaceQuery(namespace_id=PARENT, limit=10_000), NOW).messages
    assert {m.seq for m in found} >= {*acknowledged, seq + 1}
print("recovered", flush=True)
"""
MOUNTED = """
set -e
mount -t tmpfs -o size=64m tmpfs "$1"
head -c 44m /dev/zero > "$1/filler"
exec "$2" -c "$3" "$1" "$4" disk
"""
ORACLE = str(Path(__file__).parents[1] / "oracle")


def can_mount() -> bool:
    """Return True when a file system can be mounted in a namespace of our own."""
    try:
        probe = ["unshare", "-Urm", "mount", "-t", "tmpfs", "tmpfs", "/mnt"]
        return subprocess.run(probe, capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False


@pytest.mark.slow
@pytest.mark.chaos
@pytest.mark.parametrize("kind", ["disk", "limit"])
def test_a_full_disk_is_survived(tmp_path: Path, kind: str) -> None:
    """Nothing acknowledged is lost, readers go on, and room is all it takes to write again."""
    if kind == "disk" and not can_mount():
        kind = "limit"  # the same child, the other way to fill a disk
    command = [sys.executable, "-c", CHILD, str(tmp_path), ORACLE, "limit"]
    if kind == "disk":
        shell = ["unshare", "-Urm", "sh", "-c", MOUNTED, "sh"]
        command = [*shell, str(tmp_path), sys.executable, CHILD, ORACLE]

    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1] == "recovered"


FILL = """
def fill():
    with (volume / "filler").open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(bytes(65536)):
            pass
"""
KILLED = f"""
import contextlib, os, random, shutil, sys
from pathlib import Path

sys.path.insert(0, sys.argv[1])
from store import NOW, PARENT, Forge

from luxrelay.errors import StoreError
from luxrelay.node.store import NamespaceQuery, RelayStore
from luxrelay.node.store.durability import recovery

recovery.RETRY_S = 0.0
volume = Path(sys.argv[2])
{FILL}
def opened():
    return RelayStore.open(volume / "store", now_ms=NOW)


for is_first in True, False, False:
    if not (child := os.fork()):
        store = opened()
        if is_first:
            blobs = (random.Random(seq).randbytes(100_000) for seq in range(100))
            store.put_many([Forge().message(x, blob=y) for x, y in enumerate(blobs, 1)], NOW)
            store.make_room(lambda: shutil.disk_usage(volume).free, 1 << 20)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    fill()
with opened() as store:
    assert len(store.query(NamespaceQuery(namespace_id=PARENT, from_seq=99), NOW).messages) == 1
    fill()
    for _ in range(20):  # attempts to write must not use up the reserve
        with contextlib.suppress(StoreError):
            store.put_many([Forge().message(101, blob=bytes(100_000))], NOW)
        fill()
    assert store.write_error and store.stats().recovered == 1
    store.expire(NOW + 30 * 86_400_000)
    assert store.stats().messages == 0
    assert shutil.disk_usage(volume).free > 9 << 20
print("done")
"""
RESTARTED = f"""
import contextlib, random, subprocess, sys, time
from pathlib import Path

from luxrelay import Client, connect
from luxrelay.node.folder import read_runtime
from luxrelay.node.core.access.tokens import TokenFile

TOPIC = "/chat/1/room"
home, volume = Path(sys.argv[1]), Path(sys.argv[2])
(home / "relay.toml").write_text(f'''
node.data_dir = "{{volume}}/data"
gossip.listen = ["/ip4/127.0.0.1/tcp/0"]
sync.listen = "127.0.0.1:0"
http.listen = "127.0.0.1:0"
gateway = {{{{ listen = "127.0.0.1:0", admin_listen = "" }}}}
namespace = [{{{{ content_topic = "{{TOPIC}}" }}}}]
''')
log, data = home / "log", volume / "data"
run = [sys.executable, "-m", "luxrelay", "node", "run", "--config", str(home / "relay.toml")]
{FILL}

def until(condition):
    deadline = time.monotonic() + 120
    while not (found := condition()):
        assert time.monotonic() < deadline and relay.poll() is None, log.read_text()
        time.sleep(0.1)
    return found


def client():
    runtime = until(lambda: (found := read_runtime(data)) and found.pid == relay.pid and found)
    return Client(connect(runtime.gateway, token))


relay = subprocess.Popen(run, stderr=log.open("w"))
try:
    until(lambda: read_runtime(data))
    token, _ = TokenFile(data, 9).new("app", ["read", "publish"], 0)
    time.sleep(1.5)  # the relay reads the token file once a second
    with client() as bus:
        bus.publish(TOPIC, payload := random.Random(1).randbytes(100_000))
    relay.kill()
    relay.wait()
    (data / "store" / "luxrelay-reserve").unlink(missing_ok=True)
    fill()
    relay = subprocess.Popen(run, stderr=log.open("w"))
    with client() as bus:
        assert bus.subscribe(TOPIC).receive(60).payload == payload
        (volume / "filler").unlink()
        bus.publish(TOPIC, b"again", timeout_s=60)
    print("done")
finally:
    relay.kill()
"""


@pytest.mark.slow
@pytest.mark.chaos
@pytest.mark.parametrize(
    "script",
    [KILLED, pytest.param(RESTARTED, marks=pytest.mark.long)],
    ids=["it expires", "without its reserve"],
)
def test_a_store_that_is_killed_on_a_full_disk_opens_again(tmp_path, script):
    if not can_mount():
        pytest.skip("a file system cannot be mounted in a namespace of our own")
    (volume := tmp_path / "volume").mkdir()
    shell = ["unshare", "-Urm", "sh", "-c", SMALL, "sh"]
    command = [*shell, sys.executable, script, ORACLE if script is KILLED else tmp_path, volume]
    done = subprocess.run(command, capture_output=True, text=True, timeout=400, check=False)
    assert done.stdout.splitlines()[-1:] == ["done"], done.stdout + done.stderr


DRAINING = """
import random, shutil, subprocess, sys, threading, time
from pathlib import Path

from luxrelay import Client, connect
from luxrelay.node.folder import read_runtime
from luxrelay.node.core.access.tokens import TokenFile

TOPIC, JOBS = "/jobs/1/mail", 400
home, volume = Path(sys.argv[1]), Path(sys.argv[2])
(home / "relay.toml").write_text(f'''
[node]
data_dir = "{volume}/data"
[gossip]
listen = ["/ip4/127.0.0.1/tcp/0"]
[sync]
listen = "127.0.0.1:0"
[http]
listen = "127.0.0.1:0"
[gateway]
listen = "127.0.0.1:0"
admin_listen = ""
[[namespace]]
content_topic = "{TOPIC}"
queue_groups = ["mailers"]
''')
log = home / "log"
run = [sys.executable, "-m", "luxrelay", "node", "run", "--config", str(home / "relay.toml")]
relay = subprocess.Popen(run, stderr=log.open("w"))


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline and relay.poll() is None, log.read_text()
        time.sleep(0.1)


try:
    until(lambda: read_runtime(volume / "data"))
    token, _ = TokenFile(volume / "data", 9).new("app", ["read", "publish"], 0)
    relays, stored = connect(read_runtime(volume / "data").gateway, token), []
    time.sleep(1.5)  # the relay reads the token file once a second

    def produce():
        with Client(relays) as client:
            for number in range(JOBS):
                client.publish(TOPIC, b"%04d" % number + random.Random(number).randbytes(100_000))
                stored.append(number)
                time.sleep(0.04)  # so small a volume has a reserve of two seconds at this rate

    threading.Thread(target=produce, daemon=True).start()
    until(lambda: "disk-full" in log.read_text() and shutil.disk_usage(volume).free < 5 << 20)
    assert len(stored) < JOBS
    with Client(relays) as bus, bus.subscribe(TOPIC, group="mailers", ack="next") as jobs:
        for number in range(JOBS):
            assert int(jobs.receive(60).payload[:4]) == number, log.read_text()
            jobs.ack()
    assert "cannot be saved" not in log.read_text()
    print("drained")
except BaseException:
    print(log.read_text())
    raise
finally:
    relay.kill()
"""
SMALL = 'mount -t tmpfs -o size=40m tmpfs "$4" && exec "$1" -c "$2" "$3" "$4"'


@pytest.mark.slow
@pytest.mark.chaos
@pytest.mark.long
def test_a_worker_drains_a_full_disk(tmp_path):
    """A lone relay whose jobs have filled its volume takes jobs again once they are done."""
    if not can_mount():
        pytest.skip("a file system cannot be mounted in a namespace of our own")
    (volume := tmp_path / "volume").mkdir()
    shell = ["unshare", "-Urm", "sh", "-c", SMALL, "sh"]
    command = [*shell, sys.executable, DRAINING, str(tmp_path), str(volume)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=400, check=False)
    assert done.stdout.splitlines()[-1:] == ["drained"], done.stdout + done.stderr
