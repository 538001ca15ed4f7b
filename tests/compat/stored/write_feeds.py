"""The folder ``feeds`` of a fixture: what 0.9.0 stores for record keys and for signed changes.

All its topics come from commands. One has a table, packs of format 2 and erased records. Another
has a group with a parked key, a retried key, and a key that waits for its next attempt.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

from release_processes import command, relay
from write_applications import run
from write_firms import CONFIGURED
from write_records import public

from luxrelay import client

FEED, BRIEF, JOBS = "/freight/1/shipments", "/freight/1/brief", "/freight/1/jobs"
GONE, AGAIN, EMPTIED, OWNED = "/freight/1/gone", "/freight/1/again", "/logs/1/web", "/bank/1/pay"
CRATES, READ = 100, 30
ERASED_KEY, ERASED_RECORD = 10, 50
STREAM = f"""
import sys
from luxrelay.archive import ArchiveSession
with ArchiveSession() as session:
    options = dict(relays=sys.argv[1], subscribe="{JOBS}", includeKey=True, uniqueIds=True)
    rows = session.spark.readStream.format("luxrelay").options(**options).load()
    query = rows.writeStream.format("noop").trigger(availableNow=True)
    query.start(checkpointLocation="checkpoint").awaitTermination()
"""


def change(gateway, *words, key="operator.key"):
    return command(*words, "--gateway", gateway, "--key", key)


def write_topics(gateway):
    """Create topics and a pattern, and give one topic a policy that admits only its owner."""
    for words in (
        (FEED, "--keep-latest", "--retention", "30d"),
        (BRIEF, "--keep-latest", "--retention", "3s"),
        ("/logs/**", "--retention", "9d", "--quota", "64MiB", "--when-full", "evict"),
        *((each,) for each in (JOBS, GONE, AGAIN, OWNED)),
    ):
        change(gateway, "topic", "create", *words)
    owner = {"type": "raw_key", "value": public("first.pem")}
    policy = json.dumps({"owner": owner, "writers": {"mode": "owner_only"}})
    signing = "--key", "first.pem", "--network", "test", "--topic", OWNED
    Path("owned.policy").write_text(command("policy", "sign", policy, *signing))
    change(gateway, "policy", "publish", "owned.policy", "--topic", OWNED)


def write_deletions(gateway):
    """Three topics are deleted. One is created again, and a pattern carries another."""
    with client.Client(gateway, key="first.pem") as sender:
        for topic in GONE, AGAIN, EMPTIED:
            sender.publish(topic, "before")
            change(gateway, "topic", "delete", topic, "--yes", key="erase.key")
        change(gateway, "topic", "create", AGAIN)
    with client.Client(gateway, key="second.pem") as sender:
        for topic in AGAIN, EMPTIED:
            sender.publish(topic, "after")


def write_table(gateway, topic):
    """One sender packs all crates, and both senders then change one and delete one."""
    with client.Client(gateway, key="first.pem", pack=True) as first:
        for number in range(CRATES):
            first.send(topic, f"booked {number}", key=f"crate-{number}", id=f"booking-{number}")
        first.flush()
    for name, number in ("first.pem", 0), ("second.pem", 2):
        with client.Client(gateway, key=name) as sender:
            sender.publish(topic, f"loaded {number}", key=f"crate-{number}")
            sender.delete(topic, key=f"crate-{number + 1}")


def write_erasures(at):
    """Return the ids of the packed records. A reader and the archive have met the whole pack."""
    with client.Client(at["gateway"]) as reader:
        ids = [each.header.content_id.hex() for each in reader.history(FEED, 1000)][:CRATES]
        with reader.subscribe(FEED, position="feed.position") as subscriber:
            for _ in range(READ):
                last = subscriber.receive(120)
            subscriber.ack()
    Path("record.proof").write_bytes(last.proof())
    command("archive", "ingest", "--out", "archive", "--relay", at["sync"])
    erase = "node", "erase", CONFIGURED, "--yes"
    command(*erase, "--topic", FEED, "--record-key", f"crate-{ERASED_KEY}")
    command(*erase, "--message", ids[ERASED_RECORD])
    orders = "--orders", "data/erasures.jsonl", "--signer", public("erase.key")
    command("archive", "erase", "--out", "archive", *orders, "--yes")
    return ids


def write_group(gateway):
    """Each key has two jobs. Only those of ``done`` have run; the first of each other failed."""
    keys = "parked", "retried", "delayed", "done"
    with client.Client(gateway, key="first.pem", pack=True) as sender:
        for number in 1, 2:
            for key in keys:
                sender.send(JOBS, f"{key} {number}", key=key, id=f"{key}-{number}")
        sender.flush()
        group = client.Group("trackers", ordered="key")
        with sender.subscribe(JOBS, group=group, ack="explicit") as member:
            for _ in range(len(keys) + 1):
                match (job := member.receive(120)).key:
                    case "done":
                        job.ack(wait=True)
                    case "delayed":
                        job.nak(delay_s=1800)
                    case _:
                        job.reject("no such status")
        with sender.subscribe(f"{JOBS}/dead-letters") as letters:
            assert letters.receive(120)
            assert letters.receive(120)
    command("group", "retry", JOBS, "--record-key", "retried", "--gateway", gateway)


def write_feeds(config):
    """Fill the working directory; return what the tests need to know of it."""
    for name in ("erase.key", "operator.key", "first.pem", "second.pem"):
        command("keys", "new", name)
    keys = "".join(f'{x}_keys = ["{public(f"{x}.key")}"]\n' for x in ("erase", "operator"))
    config = config.replace("[node]\n", f"[node]\n{keys}packs = true\npack_format = 2\n")
    Path("relay.toml").write_text(
        config.replace("[store]\n", "[store]\nexpire_interval_ms = 200\n")
    )
    scopes = "--scope=read", "--scope=publish"
    tokens = {"app": command("node", "token", "new", CONFIGURED, *scopes, "--scope=admin", "app")}
    tokens["app"] = tokens["app"].strip()
    os.environ |= {"LUXRELAY_TOKEN": tokens["app"], "XDG_STATE_HOME": str(Path("state").absolute())}
    with relay(signal.SIGTERM) as at:
        gateway = at["gateway"]
        write_topics(gateway)
        tokens["signed"] = change(gateway, "token", "new", *scopes, "alice").strip()
        write_deletions(gateway)
        write_table(gateway, BRIEF)
        since_ms = time.time_ns() // 10**6
        write_table(gateway, FEED)
        period = [f"--since={since_ms}", f"--until={time.time_ns() // 10**6}"]
        write_group(gateway)
        ids = write_erasures(at)
        run(sys.executable, "-c", STREAM, at["sync"], timeout_s=900)
        exported = command("prove", FEED, *period, "--gateway", gateway)
        Path("period.proof").write_text(exported)
        with client.Client(gateway) as reader:
            assert not list(reader.history(BRIEF))
            tables = {}
            for topic in FEED, BRIEF:
                with reader.table(topic) as table:
                    tables[topic] = {key: message.text for key, message in table.items()}
    command("store", "export", "data", "--out", "export.jsonl")
    return {
        "tokens": tokens,
        "peerId": at["peer_id"],
        "period": period,
        "ids": ids,
        "read": READ,
        "erased": [ERASED_KEY, ERASED_RECORD],
        "tables": tables,
    }
