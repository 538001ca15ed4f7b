"""The folder ``records`` of a fixture: what 0.8.0 stores for single records, and for retired keys.

Its relay and its archive have erased two records of a pack. Readers, a group and a stream stand
inside that pack or behind it. A writer's key is retired, a topic with a policy was added at run
time, and a token is revoked for a cluster.
"""

import json
import os
import shutil
import signal
import sys
import time
from pathlib import Path

from release_processes import command, relay
from write_applications import CLUB, JOBS, NAMESPACES, run, write_policies
from write_firms import CONFIGURED
from write_logs import LOG
from write_periods import unused_address

from luxrelay import client

ADDED = "/added/1/later"
PEER = "12D3KooWGGZge4cnNezVKmNfyTU6QKrdSJiTtRqEZwAo5xGfYwa9"
RECORDS = 100
READ = 30
ERASED = 10, 50
KILLED_READER = f"""
import os, sys
from luxrelay import Client
with Client(sys.argv[1]) as client, client.subscribe("{LOG}", position="killed.position") as reader:
    for _ in range({READ} + 1):
        reader.receive(120)
    os._exit(0)
"""
STREAM = f"""
import sys
from luxrelay.archive import ArchiveSession
with ArchiveSession() as session:
    options = dict(relays=sys.argv[1], subscribe="{LOG}", passErasures=True)
    rows = session.spark.readStream.format("luxrelay").options(**options).load()
    query = rows.writeStream.format("noop").trigger(availableNow=True)
    query.start(checkpointLocation="checkpoint").awaitTermination()
"""


def public(key):
    return command("keys", "export-public", key).strip()


def write_packs(gateway):
    """Return the content ids of the log's records. Each topic gets one pack."""
    with client.Client(gateway, key="sender.pem", pack=True) as sender:
        for topic in (LOG, JOBS):
            for number in range(RECORDS):
                sender.send(topic, f"line {number}", attributes={"offset": str(number)})
            sender.flush()
        records = list(sender.history(LOG, RECORDS))
    assert records[0].header.seq == records[-1].header.seq
    Path("record.proof").write_bytes(records[READ].proof())
    return [each.header.content_id.hex() for each in records]


def write_readers(gateway):
    """Each stops inside a pack; the group has rejected its first job."""
    run(sys.executable, "-c", KILLED_READER, gateway)
    run("node", Path(__file__).with_name("write_js_records.mjs"), gateway, READ)
    with client.Client(gateway) as reader:
        with reader.subscribe(LOG, position="closed.position") as subscriber:
            for _ in range(READ):
                subscriber.receive(120)
            subscriber.ack()
        with reader.subscribe(JOBS, group=client.Group("packers", ordered=True)) as member:
            member.receive(120).reject("cannot be packed")
            for _ in range(READ - 1):
                member.receive(120).ack(wait=True)
        with reader.subscribe(f"{JOBS}/dead-letters") as letters:
            assert letters.receive(120)


def write_erasure(at, ids):
    """The archive has read the whole pack before."""
    command("archive", "ingest", "--out", "archive", "--relay", at["sync"])
    command("node", "erase", CONFIGURED, "--yes", *(f"--message={ids[each]}" for each in ERASED))
    orders = ("--orders", "data/erasures.jsonl", "--signer", public("erase.key"))
    command("archive", "erase", "--out", "archive", *orders, "--yes")
    Path("archived.proof").write_text(command("archive", "prove", "--out", "archive", ids[READ]))
    run(sys.executable, "-c", STREAM, at["sync"], timeout_s=900)


def write_retirement(gateway):
    """Carol's key replaces Bob's."""
    command("pub", "--gateway", gateway, "--key", "bob.pem", CLUB, "of the old key")
    command(
        *("policy", "replace-key", "--topic", CLUB, "--key", "owner.pem", "--gateway", gateway),
        *("--old", public("bob.pem"), "--new", public("carol.pem")),
        *("--allow-unused", "--quiet-s", 1),
    )


def write_added_topic(at):
    """Only its owner may write."""
    owner = {"type": "raw_key", "value": public("owner.pem")}
    policy = json.dumps({"owner": owner, "writers": {"mode": "allowlist", "list": [owner]}})
    path = Path("added.policy")
    signing = ("--key", "owner.pem", "--network", "test", "--topic", ADDED)
    path.write_text(command("policy", "sign", policy, *signing))
    follow = ("namespace", "follow", "--topic", ADDED, "--policy-file", path)
    command(*follow, "--gateway", at["admin"])
    path.unlink()
    command("pub", "--gateway", at["gateway"], "--key", "owner.pem", ADDED, "added")


def write_revocation(config, token):
    """Only a relay with a peer lists revoked tokens. The token file is then an older copy."""
    shutil.copy("data/tokens.json", "older.json")
    with unused_address() as address:
        peer = f"/ip4/127.0.0.1/tcp/{address.partition(':')[2]}/p2p/{PEER}"
        listed = config.replace("[gossip]\n", f'[gossip]\npeers = ["{peer}"]\n')
        Path("relay.toml").write_text(listed)
        command("node", "token", "revoke", CONFIGURED, token.split("_")[1][:8], status=1)
    Path("older.json").rename("data/tokens.json")
    Path("relay.toml").write_text(config)
    assert Path("data/revoked-tokens.json").exists()


def write_records(config):
    """Fill the working directory; return what the tests need to know of it."""
    for name in ("erase.key", "sender.pem", "owner.pem", "bob.pem", "carol.pem"):
        command("keys", "new", name)
    write_policies()
    config = config.replace("[node]\n", f'[node]\nerase_keys = ["{public("erase.key")}"]\n')
    config += NAMESPACES
    for topic in (LOG, f"{JOBS}/dead-letters"):
        config += f'[[namespace]]\ncontent_topic = "{topic}"\n'
    Path("relay.toml").write_text(config)
    new = ("node", "token", "new", CONFIGURED, "--scope=read", "--scope=publish", "--scope=admin")
    tokens = {name: command(*new, name).strip() for name in ("app", "revoked")}
    os.environ |= {"LUXRELAY_TOKEN": tokens["app"], "XDG_STATE_HOME": str(Path("state").absolute())}
    with relay(signal.SIGTERM) as at:
        since_ms = time.time_ns() // 10**6
        ids = write_packs(at["gateway"])
        period = [f"--since={since_ms}", f"--until={time.time_ns() // 10**6}"]
        write_readers(at["gateway"])
        write_added_topic(at)
        write_erasure(at, ids)
        write_retirement(at["gateway"])
        exported = command("prove", LOG, *period, "--gateway", at["gateway"])
        Path("period.proof").write_text(exported)
    command("store", "export", "data", "--out", "export.jsonl")
    write_revocation(config, tokens["revoked"])
    return {
        "tokens": tokens,
        "peerId": at["peer_id"],
        "period": period,
        "ids": ids,
        "read": READ,
        "erased": ERASED,
    }
