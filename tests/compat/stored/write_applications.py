"""The folder ``applications`` of a fixture: what releases since e2253339 store besides the rest.

Its relay has consumer groups, a received policy version and a limited token. Beside it are the
files of clients that were killed, remembered sequences, and a store of the TypeScript client.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from release_processes import command, relay

from luxrelay import client

JOBS, CLUB, ROOM = "/jobs/1/work", "/club/1/talk", "/chat/1/room"
NAMESPACES = f"""\
[[namespace]]
content_topic = "{JOBS}"
[[namespace]]
content_topic = "{CLUB}"
policy_file = "club.policy"
"""
KILLED_SUBSCRIBER = f"""
import os, sys
from luxrelay import Client
with Client(sys.argv[1]).subscribe("{JOBS}", position="killed.position") as subscriber:
    for _ in range(4):
        subscriber.receive(60)
    os._exit(0)
"""
KILLED_PUBLISHER = f"""
import os, signal, sys, time
from base64 import b64encode
from pathlib import Path
from luxrelay import Client
with Client(sys.argv[1], key="pending.pem", state={{"{ROOM}": "pending.json"}}) as sender:
    sender.publish("{ROOM}", "stored")
    os.kill(int(sys.argv[2]), signal.SIGSTOP)
    sender.send("{ROOM}", "pending")
    while b64encode(b"pending") not in Path("pending.json").read_bytes():
        time.sleep(0.05)
    os._exit(0)
"""


def write_policies(gateway=None):
    """Sign the first version for the configuration, or publish the second, which removes Bob."""
    version, writers = (2, ["owner"]) if gateway else (1, ["owner", "bob"])
    owner, *_ = identities = [
        {"type": "raw_key", "value": command("keys", "export-public", f"{name}.pem").strip()}
        for name in writers
    ]
    policy = {"owner": owner, "writers": {"mode": "allowlist", "list": identities}}
    signed = command(
        *("policy", "sign", json.dumps(policy | {"version": version}), "--key", "owner.pem"),
        *("--network", "test", "--topic", CLUB, "--activation-ms", "now" if gateway else 0),
    )
    path = Path("second.policy" if gateway else "club.policy")
    path.write_text(signed)
    if gateway:
        command("policy", "publish", path, "--gateway", gateway)
        path.unlink()


def write_groups(gateway):
    """Of six jobs, one group has finished two, and an ordered one three."""
    with client.Client(gateway) as submitter:
        for number in range(1, 7):
            submitter.publish(JOBS, f"job {number}")
    ordered = client.Group("ordered", ordered=True, max_attempts=7)
    for group, count in (("packers", 2), (ordered, 3)):
        with client.Client(gateway) as worker, worker.subscribe(JOBS, group=group) as member:
            for _ in range(count):
                member.receive(60).ack(wait=True)


def run(*line, timeout_s=300):
    """Run a program to its end."""
    subprocess.run([*map(str, line)], check=True, timeout=timeout_s)


def write_applications(config):
    """Fill the working directory; return the tokens."""
    for name in ("owner", "bob", "remembered", "pending"):
        command("keys", "new", f"{name}.pem")
    write_policies()
    Path("relay.toml").write_text(config + NAMESPACES)
    new = ("node", "token", "new", "--config=relay.toml", "--scope=read", "--scope=publish")
    tokens = {
        "app": command(*new, "app").strip(),
        "limited": command(*new, "--topic", ROOM, "--topic-prefix", "/jobs/1/", "phone").strip(),
    }
    os.environ |= {"LUXRELAY_TOKEN": tokens["app"], "XDG_STATE_HOME": str(Path("state").absolute())}
    with relay(signal.SIGKILL) as at:
        write_policies(at["gateway"])
        write_groups(at["gateway"])
        run(sys.executable, "-c", KILLED_SUBSCRIBER, at["gateway"])
        run("node", Path(__file__).with_name("write_js_store.mjs"), at["gateway"])
        run(sys.executable, "-c", KILLED_PUBLISHER, at["gateway"], at["pid"])
    # The stored relay lacks these three, so only the state folder knows their sequences.
    shutil.copytree("data", "kept")
    with (
        relay(signal.SIGTERM) as at,
        client.Client(at["gateway"], key="remembered.pem") as sender,
    ):
        for _ in range(3):
            sender.publish(ROOM, "the relay will lose this")
    shutil.rmtree("data")
    Path("kept").rename("data")
    return {"tokens": tokens}
