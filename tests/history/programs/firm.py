"""Publishes at its own firm alone: steadily, and a burst whenever a file asks for one."""

import time
from itertools import count
from pathlib import Path
from random import Random

from luxrelay import Client
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.errors import PublishError

from .common import SETTINGS, asked_to_stop, described, relays, tell

SIZES = {20: 90, 6_000: 8, 70_000: 2}
"""Bytes of a payload with their weights: in a batch, alone, and apart from its header."""


def main():
    name, numbers = f"{SETTINGS['name']}.{SETTINGS['run']}", count(1)
    rng, burst = Random(f"{SETTINGS['seed']} {name}"), Path(SETTINGS["home"], "burst")
    weights, options = dict(SETTINGS.get("sizes", SIZES)), SETTINGS.get("options", {})
    with Client(relays(), key=Path(SETTINGS["home"], "key.pem"), **options) as client:
        while not asked_to_stop():
            sizes = rng.choices(list(weights), list(weights.values()))
            if bursts := burst.exists():
                sizes = SETTINGS.get("burst_sizes") or [20] * SETTINGS["burst"]
            payloads = [f"{name}.{next(numbers)} ".encode() + rng.randbytes(x) for x in sizes]
            payloads = [
                x[: size and MAX_BLOB_BYTES] for x, size in zip(payloads, sizes, strict=True)
            ]
            tell("sending")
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
