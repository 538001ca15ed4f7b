"""Writes records in packs or plainly, or reads them from a position file or as a worker."""

import time
from itertools import count
from pathlib import Path
from random import Random

from luxrelay import Client, Group
from luxrelay.errors import PublishError

from .common import SETTINGS, asked_to_stop, relays, tell

TOPIC = SETTINGS["topic"]


def write():
    name, run, pack = SETTINGS["name"], SETTINGS["run"], SETTINGS["pack"]
    rng, numbers = Random(f"{SETTINGS['seed']} {name} {run}"), count(1)
    sent = 0
    with Client(relays(), key=Path(SETTINGS["home"], "key.pem"), replicas=2, pack=pack) as client:
        while not asked_to_stop():
            # The largest is rare, since the ordered group needs a round trip for each record.
            size = rng.choices((1, 30, 800), (15, 14, 1))[0] if pack is not False else 2
            if pack is None and not sent:  # a client packs unasked only once it is busy
                size = 300
            sent += size
            words = [f"{name}.{run}.{next(numbers)}" for _ in range(size)]
            tell("sending")
            try:
                for (
                    word
                ) in words:  # in format 1, one with an id is a plain message between two packs
                    client.send(TOPIC, f"{word:100}", id=word if word.endswith("00") else None)
                client.flush()
            except PublishError as error:
                tell("error", text=str(error)[:300])
            else:
                tell("acknowledged", words=words)
            time.sleep(0.5)


def read():
    group = SETTINGS.get("group")
    options = {"position": Path(SETTINGS["files"], "position")}
    options = {"group": Group(group, ordered=SETTINGS.get("ordered", True))} if group else options
    with Client(relays()) as client, client.subscribe(TOPIC, **options) as reader:
        tell("opened")
        for message in reader:
            header, word = message.header, message.text.strip()
            pack = f"{header.namespace_id.hex()}.{header.seq}" if message.packed else ""
            dwells = message.index == 10  # so that a kill can fall inside the pack
            names = {"id": header.content_id.hex(), "pack": pack}
            tell("record", word=word, late=message.late, dwells=dwells, **names)
            if dwells:
                time.sleep(0.1)
            if group:
                message.ack()


if __name__ == "__main__":
    write() if "pack" in SETTINGS else read()
