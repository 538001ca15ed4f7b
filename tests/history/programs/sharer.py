"""One `Client` without options sends bursts to a healthy topic, and all it can to troubled ones.

It sends to a troubled topic while ``home`` has a file with the name of that trouble.
"""

import os
import threading
import time
from itertools import count
from pathlib import Path
from random import Random

from luxrelay import Client
from luxrelay.errors import PublishError

from .common import SETTINGS, asked_to_stop, relays, tell


def make_trouble(client, name, topic, size_bytes):
    trigger, rng = Path(SETTINGS["home"], name), Random(f"{SETTINGS['seed']} {name}")
    for number in count(1):
        while not trigger.exists():
            time.sleep(0.1)
        try:
            client.send(topic, f"{name}.{number} ".encode() + rng.randbytes(size_bytes))
        except PublishError as error:
            tell("refused", topic=topic, text=str(error)[:300])
            time.sleep(1)


def main():
    client, topic = Client(relays()), SETTINGS["topic"]
    for name, (troubled, size_bytes) in SETTINGS["troubles"].items():
        arguments = client, name, troubled, size_bytes
        threading.Thread(target=make_trouble, args=arguments, daemon=True).start()
    while not asked_to_stop():
        tell("sending")
        try:
            for number in range(SETTINGS["burst"]):
                client.send(topic, f"reading {number}")
            client.publish(topic, "the end of a burst")  # `flush` would wait for every topic
        except PublishError as error:
            tell("error", text=str(error)[:300])
        else:
            tell("stored")
        time.sleep(2)
    os._exit(0)  # so would `close`


if __name__ == "__main__":
    main()
