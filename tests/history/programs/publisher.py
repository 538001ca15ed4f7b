"""Publishes with two replicas until it is asked to stop; some payloads travel apart."""

import time
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

from luxrelay import Client
from luxrelay.client.core.lanes import backlog, sender
from luxrelay.errors import PublishError

from .common import SETTINGS, asked_to_stop, described, relays, tell

SIZES = {20: 80, 6_000: 12, 70_000: 6, 600_000: 1}
"""Bytes of a payload with their weights: inline in gossip and store, in gossip only, in neither."""


@contextmanager
def opened():
    """Yield `send`, `publish` and `flush`: of one client, or of one per message."""
    topic, key = SETTINGS["topic"], Path(SETTINGS["home"], "key.pem")
    if SETTINGS.get("one_shot"):

        def publish_alone(payload):
            with Client(relays(), key=key, replicas=2) as client:
                client.publish(topic, payload)

        yield publish_alone, publish_alone, lambda: None
        return
    if not SETTINGS.get("beside"):
        state = {topic: Path(SETTINGS["files"], "state")} if SETTINGS["state"] else None
        # Without packs a workload's checks expect one word for each sequence.
        packs = {"pack": bool(SETTINGS.get("packs"))}
        with Client(relays(), key=key, replicas=2, state=state, **packs) as client:
            yield partial(client.send, topic), partial(client.publish, topic), client.flush
        return
    with Client(relays(), key=key, replicas=2) as client:

        def publish(payload):
            client.send(SETTINGS["beside"], "on the same socket")
            client.publish(topic, payload)

        yield partial(client.send, topic), publish, client.flush


def drawn_key(rng):
    return {"key": f"key {rng.randrange(keys)}"} if (keys := SETTINGS.get("keys")) else {}


def main():
    name, run, batch = SETTINGS["name"], SETTINGS["run"], SETTINGS["batch"]
    rng, numbers = Random(f"{SETTINGS['seed']} {name} {run}"), count(1)
    if "record" in SETTINGS["without"]:
        assert hasattr(sender, "guards_sequences")
        sender.guards_sequences = lambda _replicas: False
    if "proof" in SETTINGS["without"]:
        assert hasattr(backlog, "may_renumber")
        backlog.may_renumber = lambda slot, **_: slot.name != "OWN"
    weights = {k: v for k, v in SIZES.items() if k <= SETTINGS.get("largest", k)}
    with opened() as (send, publish, flush):
        while not asked_to_stop():
            sizes = rng.choices(list(weights), list(weights.values()), k=batch)
            payloads = [f"{name}.{run}.{next(numbers)} ".encode() + rng.randbytes(x) for x in sizes]
            for payload in payloads:
                tell("sent", **described(payload))
            try:
                for payload in payloads[:-1]:
                    send(payload, **drawn_key(rng))
                publish(payloads[-1], **drawn_key(rng))
                flush()
            except PublishError as error:
                tell("error", text=str(error)[:300])
            else:
                for payload in payloads:
                    tell("acknowledged", **described(payload))
            time.sleep(SETTINGS.get("pause_s", 0.15) * batch)


if __name__ == "__main__":
    main()
