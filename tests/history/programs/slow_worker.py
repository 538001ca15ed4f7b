"""A worker of a group by key that has slow jobs beside quick ones, until it is asked to stop.

It runs on the last release too. ``slow_worker.mjs`` is the same in Node.
"""

import logging
import random
import time

from luxrelay import Client, Group

from .common import SETTINGS, asked_to_stop, relays, tell


class Handler:
    def __init__(self):
        self._rng = random.Random(f"{SETTINGS['seed']} {SETTINGS['name']}")
        self._slow_at = 0.0

    def __call__(self, job):
        fields = {"key": job.key, "number": int(job.text)}
        tell("started", **fields, attempt=job.attempt)
        if job.attempt == 1 and fields["number"] % SETTINGS["failing_every"] == 0:
            tell("failed", **fields)
            raise ValueError("its first attempt fails")
        if time.monotonic() >= self._slow_at and not asked_to_stop():
            self._slow_at = time.monotonic() + SETTINGS["slow_every_s"]
            time.sleep(self._rng.choice(SETTINGS["slow_s"]))
        tell("finished", **fields)


def main():
    logging.getLogger("luxrelay.client").addFilter(lambda record: not record.exc_info)
    group = Group(SETTINGS["group"], ordered="key", max_attempts=0)
    options = {"concurrency": SETTINGS["slots"], "retry_delays_s": [0.05]}
    with Client(relays()) as client:
        tell("opened")
        client.work(SETTINGS["topic"], Handler(), group=group, **options)


if __name__ == "__main__":
    main()
