"""The folder ``fleet`` of a fixture: what releases since 0.2.0 store when senders come and go.

Its relay ran twice, two days apart, with a time to live of one day. So the lanes of the first day
are empty, some of them have left the listing, and those of the pattern have the archive's
watermarks. Every reader has read both days, apart from the messages in ``UNREAD``.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

from release_processes import command, relay
from write_applications import CLUB, JOBS, NAMESPACES, ROOM, run, write_policies

from luxrelay import bus, client
from luxrelay.sync import RelaySyncClient

FLEET, LASTING, NOTES = "/fleet/**", "/fleet/1/lasting", "/visits/1/notes"
UNREAD = ["unread 1", "unread 2", "unread 3"]
DAY_NS = 86_400 * 10**9
SETTINGS = {
    "[gossip]\n": 'role = "validator"\n',
    "[store]\n": "lanes_max = 90\nexpire_interval_ms = 200\n",
    "[sync]\n": "allow_handoff = true\n",
    f'content_topic = "{JOBS}"\n': 'queue_groups = ["packers"]\n',
}
MORE_NAMESPACES = f"""\
[[namespace]]
content_topic = "{JOBS}/dead-letters"
[[namespace]]
pattern = "{FLEET}"
[[namespace]]
pattern = "/visits/**"
"""
SPARK = f"""
import sys
from luxrelay.archive import ArchiveSession, ingest
relays = sys.argv[1:]

def stream(name, **options):
    rows = session.spark.readStream.format("luxrelay").options(relays=relays[0], **options).load()
    query = rows.writeStream.format("noop").option("checkpointLocation", name + "-checkpoint")
    query.trigger(availableNow=True).start().awaitTermination()

with ArchiveSession() as session:
    for step in (
        lambda: stream("pattern", subscribePattern="{FLEET}", rows="messages"),
        lambda: stream("topic", subscribe="{JOBS}"),
        lambda: ingest(session, relays=relays, out="archive", pattern="{FLEET}", handoff=True),
    ):
        for left in reversed(range(5)):
            try:
                step()
                break
            except Exception as error:  # Spark waits only 10 s for a Python process to start
                if not left or "connect back" not in str(error):
                    raise
"""
KILLED_PUBLISHER = f"""
import os, signal, sys, time
from pathlib import Path
from luxrelay import Client
with Client(sys.argv[1], key="recorded.pem", replicas=2) as sender:
    sender._call(sender._inner._lanes.open, ["{ROOM}"])  # asks for its head, and publishes nothing
    os.kill(int(sys.argv[2]), signal.SIGSTOP)
    sender.send("{ROOM}", "recorded")
    while not any(x.is_file() and x.stat().st_size for x in Path("state").glob("*/outbox/**/*")):
        time.sleep(0.05)
    time.sleep(1)
    os._exit(0)
"""


def publish(gateway, topics, text, key=None):
    """Publish to each topic, with a new key unless one is named."""
    with client.Client(gateway, key=key) as sender:
        for topic in topics:
            sender.publish(topic, text)


def publish_day(gateway, day, senders):
    """Devices and submitters that come once, and one sender of each that stays."""
    for number in range(senders):
        publish(gateway, [f"/fleet/1/{day}-{number}", JOBS], day)
    publish(gateway, [LASTING, JOBS], day, "lasting.pem")


def read_all(at, of_fleet, of_jobs):
    """Have every kind of reader read so many further messages.

    The group comes last, because the queue may then delete what it has finished.
    """
    run("node", Path(__file__).with_name("write_js_fleet.mjs"), at["gateway"], of_fleet, of_jobs)
    run(sys.executable, "-c", SPARK, at["sync"], timeout_s=900)
    with client.Client(at["gateway"]) as reader:
        for count, options in (
            (of_fleet, {"pattern": FLEET, "position": "pattern.position"}),
            (of_jobs, {"topics": JOBS, "position": "topic.position"}),
            (of_jobs, {"topics": JOBS, "group": "packers"}),
        ):
            with reader.subscribe(**options) as subscriber:
                for _ in range(count):
                    message = subscriber.receive(120)
                    assert message, options
                    message.ack(wait=True) if "group" in options else subscriber.ack()


def heads(at):
    """Return the number of messages of each listed lane."""
    with RelaySyncClient(at["sync"]) as connection:
        return {
            "0x" + head.namespace_id.hex(): head.messages
            for head in connection.list_heads()
            if head.latest_seq
        }


def write_first_day():
    """Run in a process whose clock is two days earlier; print the lanes."""
    with relay(signal.SIGTERM) as at:
        publish(at["gateway"], [f"/visits/1/{n}" for n in range(30)], "visit", "visitor.pem")
        publish_day(at["gateway"], "old", 15)
        read_all(at, 16, 16)
        publish(at["gateway"], [CLUB], "before the closure", "bob.pem")
        write_policies(at["gateway"])
        Path("lanes.json").write_text(json.dumps(list(heads(at))))


def import_displaced():
    """Leave two messages with one sequence, which a running relay takes only from its peers."""
    parent, key, lines = bus.topic_namespace(LASTING), bus.SigningKey.generate(), []
    now_ms = time.time_ns() // 1_000_000
    for blob in (b"one of two", b"other of two"):
        header = client.LaneSigner(key, parent).sign(blob, now_ms).header
        values = {"parentId": parent, "header": header, "blob": blob}
        lines.append({k: "0x" + v.hex() for k, v in values.items()} | {"receivedAt": now_ms})
    Path("twice.jsonl").write_text("\n".join(map(json.dumps, lines)))
    command("store", "import", "data", "twice.jsonl", "--ttl-hours", 24)
    Path("twice.jsonl").unlink()


def write_fleet(config):
    """Fill the working directory; return the tokens and the lanes of the first day."""
    for name in ("owner", "bob", "lasting", "visitor", "recorded"):
        command("keys", "new", f"{name}.pem")
    write_policies()
    config += NAMESPACES + MORE_NAMESPACES
    for line, more in SETTINGS.items():
        config = config.replace(line, line + more)
    Path("relay.toml").write_text(config)
    new = ("node", "token", "new", "--config=relay.toml", "--scope=read", "--scope=publish")
    tokens = {
        "app": command(*new, "--scope=admin", "app").strip(),
        "limited": command(*new, "--topic", ROOM, "--topic", NOTES, "phone").strip(),
    }
    os.environ |= {"LUXRELAY_TOKEN": tokens["app"], "XDG_STATE_HOME": str(Path("state").absolute())}
    shift_ns = int(os.environ["FIXTURE_CLOCK_SHIFT_NS"]) - 2 * DAY_NS
    run("env", f"FIXTURE_CLOCK_SHIFT_NS={shift_ns}", sys.executable, __file__, timeout_s=1800)
    old = json.loads(Path("lanes.json").read_text())
    Path("lanes.json").unlink()
    import_displaced()

    with relay(signal.SIGKILL) as at:
        gateway = at["gateway"]
        while any(map(heads(at).get, old)):
            time.sleep(0.2)
        publish_day(gateway, "new", 3)
        read_all(at, 6, 4)
        for text, key in zip(UNREAD, ("lasting.pem", None, None), strict=True):
            publish(gateway, [LASTING if key else f"/fleet/2/{text[-1]}", JOBS], text, key)

        command("policy", "close", "--topic", CLUB, "--key", "owner.pem", "--gateway", gateway)
        with client.RelayClient(at["admin"], token=tokens["app"]) as admin:
            admin.announce_block("finalized", 7, bytes(32))
        with client.Client(gateway, tokens["limited"]) as user:
            user.publish(NOTES, "a note")
            group = client.Group("mine", max_attempts=1, dead_letters=ROOM)
            user.subscribe(NOTES, group=group).close()
        listed = heads(at)
        run(sys.executable, "-c", KILLED_PUBLISHER, gateway, at["pid"])
    lanes = {
        "empty": [x for x in old if listed.get(x) == 0],
        "unlisted": sorted({*old} - {*listed}),
    }
    assert all(lanes.values()), lanes
    return {"tokens": tokens, "unread": UNREAD, "lanes": lanes}


if __name__ == "__main__":
    write_first_day()
