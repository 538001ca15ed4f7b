"""The folder ``periods`` of a fixture: resolved times, closed days, limits and a log spool.

The relay ``single`` ran on three days, and was restored from a copy on the second. So its archive
has a complete day and one with a loss. The relay ``shipper`` has the reports of its partner
``north``, and has seen a limit that its configured roster lacks.
"""

import json
import os
import shutil
import signal
import socket
import sys
import time
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

from release_processes import command, relay
from write_applications import ROOM, run
from write_firms import CONFIGURED, wait_for

from luxrelay import client

ORDERS = "/freight/north/orders"
DAY_NS = 86_400 * 10**9
SHIFT = "FIXTURE_CLOCK_SHIFT_NS"
STREAMS = f"""
import sys
from luxrelay.archive import ArchiveSession
relay, absent = sys.argv[1:]
with ArchiveSession() as session:
    for name, options in (
        ("away", dict(relays=relay + "," + absent)),
        ("resolved", dict(relays=relay, waitForResolved=True)),
    ):
        rows = session.spark.readStream.format("luxrelay").options(subscribe="{ROOM}", **options)
        query = rows.load().writeStream.format("noop").trigger(availableNow=True)
        query.start(checkpointLocation=name + "-checkpoint").awaitTermination()
"""
KILLED_APPLICATION = f"""
import logging, os, sys
from luxrelay import LogHandler
logging.root.addHandler(LogHandler("{ROOM}", relays=sys.argv[1], fields=["user"]))
for number in range(3):
    logging.warning("queued %d", number, extra=dict(user=number))
os._exit(0)
"""


@contextmanager
def unused_address():
    """Yield an address at which nothing listens."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"


@contextmanager
def days_ago(days):
    """Set the clock of new processes back."""
    now = os.environ[SHIFT]
    os.environ[SHIFT] = str(int(now) - days * DAY_NS)
    yield
    os.environ[SHIFT] = now


def new_token():
    made = command("node", "token", "new", CONFIGURED, "--scope=read", "--scope=publish", "app")
    return made.strip()


def await_resolved(at, token, topic, since_ms, **options):
    """Return the relay's answer for the time until now, once that has closed."""
    with client.Client(at["gateway"], token) as reader:
        until_ms = time.time_ns() // 10**6
        answer = reader.resolved(topic, since_ms, until_ms, timeout_s=300, **options)
    assert answer.state in {"complete", "lost"}, answer
    return {"period": [since_ms, until_ms], "answer": answer.to_json()}


def write_single(config):
    """Return the relay's token, peer id and answer, and the archive's days."""
    Path("relay.toml").write_text(config.replace("86400000", str(7 * 86_400_000)))
    command("keys", "new", "sender.pem")
    ingest = ("archive", "ingest", "--out", "archive", "--relay")

    def publish(at, text):
        command("pub", "--gateway", at["gateway"], "--key", "sender.pem", ROOM, text)

    with days_ago(3):
        token = os.environ["LUXRELAY_TOKEN"] = new_token()
        with relay(signal.SIGTERM) as at:
            publish(at, "first")
            command(*ingest, at["sync"])
    with days_ago(1):
        with relay(signal.SIGTERM) as at:
            publish(at, "second")
            # The loss begins at the last saved report, which must be of this day.
            time.sleep(30)
        shutil.copytree(Path("data").rename("original"), "data")
        shutil.rmtree("original")
        with relay(signal.SIGTERM):
            time.sleep(30)
    with relay(signal.SIGTERM) as at, unused_address() as absent:
        publish(at, "third")
        resolved = await_resolved(at, token, ROOM, (time.time_ns() - 2 * DAY_NS) // 10**6)
        command(*ingest, at["sync"])
        run(sys.executable, "-c", STREAMS, at["sync"], absent, timeout_s=900)
        run(sys.executable, "-c", KILLED_APPLICATION, absent)
    select = "SELECT CAST(date AS VARCHAR) AS day, state FROM days ORDER BY date"
    days = json.loads(command("archive", "query", "--out", "archive", "--json", "--sql", select))
    assert {"complete", "lost"} <= {each["state"] for each in days}, days
    return {"token": token, "peerId": at["peer_id"], "days": days, **resolved}


def write_consortium(config, south):
    """Return the shipper's token, and its answer about North's orders."""
    config += f'[[namespace]]\ncontent_topic = "{ORDERS}"\n'
    tokens, peers = {}, {}
    for name in ("shipper", "north"):
        with chdir(name):
            Path("relay.toml").write_text(config)
            tokens[name] = new_token()
            with relay(signal.SIGTERM) as at:
                peers[name] = at["peer_id"]
    with unused_address() as address:
        ports = {"shipper": address.partition(":")[2], "north": 1, "south": 2}
    command("consortium", "init", "freight", "--share", "/freight/**")
    for name, peer in (peers | {"south": south}).items():
        command("consortium", "add", name, f"/ip4/127.0.0.1/tcp/{ports[name]}/p2p/{peer}")
    shutil.copy("freight.roster", "shipper/configured")
    command("consortium", "limit", "/freight/north/**", "--to", "shipper", "north")
    shutil.copy("freight.roster", "north/configured")
    config += '[consortium]\nroster = "configured"\nshare = ["/freight/**"]\n'

    with ExitStack() as running:
        with chdir("shipper"):
            Path("relay.toml").write_text(config.replace("tcp/0", f"tcp/{ports['shipper']}"))
            shipper = running.enter_context(relay(signal.SIGTERM))
        with chdir("north"):
            Path("relay.toml").write_text(config)
            north = running.enter_context(relay(signal.SIGTERM))
        wait_for(Path("shipper/data/newest.roster").exists)
        # What South may have accepted before it could know of the limit is waited for.
        time.sleep(65)
        since_ms = time.time_ns() // 10**6
        with client.Client(shipper["gateway"], tokens["shipper"]) as reader:
            wait_for(lambda: reader.resolved(ORDERS, since_ms, since_ms + 1).complete)
        with client.Client(north["gateway"], tokens["north"]) as sender:
            sender.publish(ORDERS, "two crates")
        resolved = await_resolved(shipper, tokens["shipper"], ORDERS, since_ms)
    Path("shipper/relay.toml").write_text(config)
    shutil.rmtree("north")
    return {"token": tokens["shipper"], **resolved}


def write_periods(config):
    """Fill the working directory; return what the tests need to know of it."""
    for name in ("single", "shipper", "north"):
        Path(name).mkdir()
    os.environ["XDG_STATE_HOME"] = str(Path("state").absolute())
    with chdir("single"):
        single = write_single(config)
    os.environ["XDG_STATE_HOME"] = os.environ["XDG_DATA_HOME"]
    return {"single": single, "shipper": write_consortium(config, single["peerId"])}
