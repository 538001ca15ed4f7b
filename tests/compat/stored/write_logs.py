"""The folder ``logs`` of a fixture: what releases since 0.4.0 store for packs, erasure and retries.

Its relay and its archive have packs, and have both erased one message. The relay has a later order
for a sender, which the archive has not seen. One of two groups has failed all three jobs.
"""

import os
import signal
from pathlib import Path

from release_processes import command, relay
from write_applications import JOBS, ROOM

from luxrelay import client

LOG = "/logs/1/app"
PACKS, RECORDS = 3, 200


def write_packs(gateway, token, peer_id):
    """Publish packs and a plain message; leave a reader's and a publisher's proof."""
    with client.Client(gateway, token, key="shipper.pem", pack=True) as shipper:
        for first in range(0, PACKS * RECORDS, RECORDS):
            for number in range(first, first + RECORDS):
                shipper.send(LOG, f"line {number}", attributes={"offset": str(number)})
            shipper.flush()
        Path("reader.proof").write_bytes(shipper.history(LOG, 1).messages[0].proof(whole_pack=True))
    with client.Client(gateway, token, key="shipper.pem", trusted_relays=[peer_id]) as shipper:
        Path("publisher.proof").write_bytes(shipper.publish(LOG, "plain").proof("plain"))


def write_retries(gateway, token):
    """Leave a job that waits half an hour, one that waits two, and a retried dead letter."""
    with client.Client(gateway, token) as worker:
        for text in ("soon", "later", "poison"):
            worker.publish(JOBS, text)
        with worker.subscribe(JOBS, group="auditors") as member:
            for _ in range(3):
                member.receive(120).ack(wait=True)
        with worker.subscribe(JOBS, group="packers") as member:
            member.receive(120).nak(1800)
            member.receive(120).nak(7200)
            member.receive(120).reject("cannot be packed")
        with worker.subscribe(f"{JOBS}/dead-letters") as letters:
            assert letters.receive(120)
    command("group", "retry", JOBS, "--all", "--key", "retrier.pem", "--gateway", gateway)


def write_erasures(at, token, signer):
    """Return the content id of the erased message, after the archive has read everything."""
    with client.Client(at["gateway"], token, key="alice.pem") as alice:
        for text in ("before", "a secret", "after"):
            alice.publish(ROOM, text)
        secret = alice.history(ROOM).messages[1].header.content_id.hex()
    with client.Client(at["gateway"], token, key="bob.pem") as bob:
        bob.publish(ROOM, "of bob")
    command("archive", "ingest", "--out", "archive", "--relay", at["sync"], "--heads", "latest")
    command("archive", "name", "--out", "archive", "--topic", LOG, "--topic", ROOM)
    erase = ("node", "erase", "--config=relay.toml", "--yes")
    command(*erase, "--message", secret)
    orders = ("--orders", "data/erasures.jsonl", "--signer", signer)
    command("archive", "erase", "--out", "archive", *orders, "--yes")
    command(*erase, "--sender", command("keys", "export-public", "bob.pem").strip())
    return secret


def write_logs(config):
    """Fill the working directory; return what the tests need to know of it."""
    for name in ("erase.key", "retrier.pem"):
        command("keys", "new", name)
    signer = command("keys", "export-public", "erase.key").strip()
    config = config.replace("[node]\n", f'[node]\nerase_keys = ["{signer}"]\n')
    for topic in (LOG, JOBS, f"{JOBS}/dead-letters"):
        config += f'[[namespace]]\ncontent_topic = "{topic}"\n'
    Path("relay.toml").write_text(config)
    new = ("node", "token", "new", "--config=relay.toml", "--scope=read", "--scope=publish")
    token = os.environ["LUXRELAY_TOKEN"] = command(*new, "app").strip()
    with relay(signal.SIGTERM) as at:
        write_packs(at["gateway"], token, at["peer_id"])
        write_retries(at["gateway"], token)
        secret = write_erasures(at, token, signer)
    return {
        "tokens": {"app": token},
        "peerId": at["peer_id"],
        "signer": signer,
        "secret": secret,
        "records": PACKS * RECORDS,
    }
