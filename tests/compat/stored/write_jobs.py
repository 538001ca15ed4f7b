"""The folder ``jobs`` of a fixture: what releases since 0.3.0 store for jobs and end users.

Its messages have envelopes. Its group remembers an id, and keeps delayed jobs in a table on disk.
One token has a read-only topic, and one user is revoked.
"""

import signal
import time
from pathlib import Path

from release_processes import command, relay
from write_applications import JOBS, ROOM

from luxrelay import client

DELAYED = 600
"""More than a group keeps in memory."""


def write_jobs(config):
    """Fill the working directory; return the tokens and the number of delayed jobs."""
    Path("relay.toml").write_text(f'{config}[[namespace]]\ncontent_topic = "{JOBS}"\n')
    new = ("node", "token", "new", "--config=relay.toml", "--scope=read", "--scope=publish")
    tokens = {
        "app": command(*new, "app").strip(),
        "limited": command(*new, "--topic", ROOM, "--read-topic", JOBS, "phone").strip(),
        "revoked": command(*new, "--topic", ROOM, "mallory").strip(),
    }
    with (
        relay(signal.SIGTERM) as at,
        client.Client(at["gateway"], tokens["app"], key="submitter.pem") as submitter,
        submitter.subscribe(JOBS, group="packers") as member,
    ):
        command("node", "token", "revoke-user", "--config=relay.toml", "--days=30", "mallory")
        for number in range(DELAYED):
            submitter.send(JOBS, str(number), attributes={"number": str(number)}, delay_s=1800)
        submitter.publish(JOBS, "once", id="17")
        job = member.receive(120)
        assert job.text == "once"
        job.ack(wait=True)
        deadline = time.monotonic() + 60
        # Since 0.10.0 the rows are in the group's one file, and its stop saves them.
        while not any(x.suffix in {".waiting", ".sqlite"} for x in Path("data/groups").iterdir()):
            assert time.monotonic() < deadline
            time.sleep(0.2)
    return {"tokens": tokens, "delayed": DELAYED}
