"""Works on the jobs of a group until SIGTERM: most are quick, some slow, and some always fail."""

import logging
import time
import zlib

from luxrelay import Client, Group
from luxrelay.client import Gap

from .common import SETTINGS, described, relays, tell

ACK_WAIT_S = SETTINGS.get("ack_wait_s", 3.0)


def fate(word):
    """Return a number below 100 that is the same in every process."""
    return zlib.crc32(word.encode()) % 100


def handle(job):
    header, fields = job.header, described(job.payload)
    place = {"lane": header.namespace_id.hex(), "seq": header.seq, "late": job.late}
    place |= {"index": job.index, "key": job.key}
    place |= {"group": SETTINGS["group"], "id": header.content_id.hex()}
    tell("started", **fields, **place, attempt=job.attempt)
    outcome = 99 if SETTINGS.get("reliable") else fate(fields["word"])
    fails = outcome < SETTINGS.get("failing_percent", 2)
    if fails or fields["word"].partition(".")[0] == SETTINGS.get("failing"):
        tell("failed", **fields, **place)
        raise ValueError("this job always fails")
    slow = outcome == 2 and not SETTINGS["ordered"]
    time.sleep(ACK_WAIT_S + 1 if slow else 0.002)
    tell("finished", **fields, **place)


def on_event(event):
    if isinstance(event, Gap):
        kind = "lost" if event.expired else "skipped"
        tell(kind, lane=event.namespace_id.hex(), first=event.first, last=event.last)


def main():
    logging.getLogger("luxrelay.client").addFilter(lambda record: not record.exc_info)
    rules = {"ordered": SETTINGS["ordered"], "max_attempts": SETTINGS.get("max_attempts")}
    group = Group(SETTINGS["group"], ack_wait_s=ACK_WAIT_S, **rules)
    with Client(relays()) as client:
        tell("opened")
        delays_s = [SETTINGS.get("retry_s", 0.05)]
        client.work(
            SETTINGS["topic"],
            handle,
            group=group,
            concurrency=4,
            retry_delays_s=delays_s,
            on_event=on_event,
        )


if __name__ == "__main__":
    main()
