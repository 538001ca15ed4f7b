"""Publishes through its own relay alone: steadily, and a burst whenever a file asks for one."""

import time
from itertools import count
from pathlib import Path
from random import Random

from luxrelay import Client
from luxrelay.errors import PublishError

from .common import SETTINGS, asked_to_stop, described, relays, tell

SIZES = {20: 90, 6_000: 8, 70_000: 2}
"""Bytes of a payload with their weights: in a batch, alone, and apart from its header."""


def main():
    name, numbers = f"{SETTINGS['name']}.{SETTINGS['run']}", count(1)
    rng, burst = Random(f"{SETTINGS['seed']} {name}"), Path(SETTINGS["home"], "burst")
    with Client(relays(), key=Path(SETTINGS["home"], "key.pem")) as client:
        while not asked_to_stop():
            sizes = rng.choices(list(SIZES), list(SIZES.values()))
            if bursts := burst.exists():
                sizes = [20] * SETTINGS["burst"]
            payloads = [f"{name}.{next(numbers)} ".encode() + rng.randbytes(x) for x in sizes]
            try:
                for payload in payloads:
                    client.send(SETTINGS["topic"], payload)
                client.flush()
            except PublishError as error:
                tell("error", text=str(error)[:300])
            else:
                for payload in payloads:
                    tell("acknowledged", **described(payload))
            if bursts:
                burst.unlink()
            time.sleep(0.5)


if __name__ == "__main__":
    main()
