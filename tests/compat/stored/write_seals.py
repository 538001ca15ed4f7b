"""The folder ``seals`` of a fixture: records for seals, seals, exports, and workers' saved groups.

Its relay ran on three days. On the second it stored a pack, plain messages and a retried job. Of
that day there are exports, kept seals, and an archive with the seals that it has collected.
"""

import os
import signal
import sys
import time
from pathlib import Path

from release_processes import command, relay
from write_applications import JOBS, ROOM, run
from write_periods import DAY_NS, days_ago, new_token

from luxrelay import client

DAY_MS = DAY_NS // 10**6


def write_day(gateway):
    """Run in a process whose clock is a day earlier."""
    with client.Client(gateway, key="sender.pem", pack=True) as sender:
        for number in range(100):
            sender.send(ROOM, f"line {number}", attributes={"offset": str(number)})
    with client.Client(gateway, key="sender.pem") as sender:
        sender.publish(ROOM, "plain")
        sender.publish(JOBS, "poison")
        with sender.subscribe(JOBS, group="packers") as member:
            member.receive(120).reject("cannot be packed")
        with sender.subscribe(f"{JOBS}/dead-letters") as letters:
            assert letters.receive(120)
    command("group", "retry", JOBS, "--all", "--key", "retrier.pem", "--gateway", gateway)


def write_seals(config):
    """Fill the working directory; return what the tests need to know of it."""
    for topic in (JOBS, f"{JOBS}/dead-letters"):
        config += f'[[namespace]]\ncontent_topic = "{topic}"\n'
    Path("relay.toml").write_text(config.replace("86400000", str(7 * DAY_MS)))
    for name in ("sender.pem", "retrier.pem"):
        command("keys", "new", name)
    since_ms = (time.time_ns() // DAY_NS - 1) * DAY_MS
    period = [f"--since={since_ms}", f"--until={since_ms + DAY_MS}"]
    with days_ago(2):
        token = os.environ["LUXRELAY_TOKEN"] = new_token()
        with relay(signal.SIGTERM):
            pass
    with days_ago(1), relay(signal.SIGTERM) as at:
        run(sys.executable, __file__, at["gateway"])

    os.environ["XDG_STATE_HOME"] = str(Path("state").absolute())
    with relay(signal.SIGTERM) as at:
        gateway = at["gateway"]
        with client.Client(gateway) as worker:
            assert worker.resolved(ROOM, since_ms, since_ms + DAY_MS, timeout_s=300).complete
            worker.subscribe(JOBS, group="python", start="latest").close()
        run("node", Path(__file__).with_name("write_js_worker.mjs"), gateway)
        for name, topic in (("room", ROOM), ("jobs", JOBS)):
            prove = ("prove", topic, *period, "--gateway", gateway)
            Path(f"{name}.proof").write_text(command(*prove))
            Path(f"{name}.seals").write_text(command(*prove, "--seals-only"))
        command("archive", "ingest", "--out", "archive", "--relay", at["sync"])
    exported = command("archive", "prove", "--out", "archive", "--topic", ROOM, *period)
    Path("archive.proof").write_text(exported)
    os.environ["XDG_STATE_HOME"] = os.environ["XDG_DATA_HOME"]
    return {"token": token, "peerId": at["peer_id"], "period": period, "gateway": gateway}


if __name__ == "__main__":
    write_day(sys.argv[1])
