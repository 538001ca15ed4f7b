"""Publishes the messages of each round: with new keys, to new topics, and as senders that return.

Keys and topics follow from the round, so a round that a kill has repeated needs no more lanes.
"""

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

from luxrelay import Client
from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.client.state import saved_sequence
from luxrelay.errors import PublishError

from .common import SETTINGS, asked_to_stop, described, relays, tell

JOBS, PREFIX, HOME = SETTINGS["jobs"], SETTINGS["prefix"], Path(SETTINGS["home"])
RELAY, NUMBERS = relays(), count(1)


def key_of(*names):
    seed = hashlib.sha256(repr((SETTINGS["seed"], names)).encode()).digest()
    return SigningKey(SignatureScheme.ED25519, seed)


def publish(what, topics, key, state=None):
    """Send one message to each topic; a sender with a state has only one."""
    sent = []
    files = {topics[0]: state} if state else None
    try:
        with Client(RELAY, key=key, replicas=2, state=files) as sender:
            for topic in topics:
                payload = f"{SETTINGS['name']}.{SETTINGS['run']}.{next(NUMBERS)} ".encode()
                sent.append(described(payload) | {"topic": topic})
                tell("sent", **sent[-1], by=what)
                sender.send(topic, payload)
    except PublishError as error:
        tell("error", text=f"{what}: {error}"[:300])
    else:
        for fields in sent:
            tell("acknowledged", **fields)


def senders_of(number):
    """Yield the arguments of `publish` for each sender of a round."""
    orders, visits = (
        [f"{PREFIX}{kind}-{number}-{each}" for each in range(SETTINGS["topics"])]
        for kind in ("order", "visit")
    )
    yield "a lasting key", orders, HOME / "key.pem"
    for each in range(keys := SETTINGS["keys"]):
        yield "a new key", [JOBS, *visits[each::keys]], key_of(number, each)
    pool = SETTINGS["pools"][number % 2]
    name = f"{pool}-{number // 2 % pool}"
    yield f"{name}, with its state", [JOBS], key_of("state", name), HOME / f"{name}.json"
    yield f"{name}, without its state", [JOBS], key_of("no state", name)


def main():
    saved_sequence._SHARD_LANES_MAX = 1  # the limit on remembered sequences has no setting
    due, done = Path(SETTINGS["round"]), HOME / "done"
    tell("opened")
    while not asked_to_stop():
        if (number := due.read_text()) != (done.read_text() if done.exists() else "0"):
            with ThreadPoolExecutor(8) as threads:
                list(threads.map(lambda each: publish(*each), senders_of(int(number))))
            done.write_text(number)
        time.sleep(0.02)


if __name__ == "__main__":
    main()
