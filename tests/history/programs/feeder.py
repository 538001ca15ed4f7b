"""Sends numbered changes of a few keys in one lane: some alone, and most in packs."""

import random
import time
from itertools import count, islice

from luxrelay import Client

from .common import SETTINGS, asked_to_stop, relays, tell


def main():
    rng, numbers = random.Random(SETTINGS["seed"]), count()
    with Client(relays()) as client:
        while not asked_to_stop():
            for number in islice(numbers, rng.choice((1, 1, 5, 30, 60))):
                key = f"key-{rng.randrange(SETTINGS['keys'])}"
                tell("sent", key=key, number=number)
                client.send(SETTINGS["topic"], str(number), key=key, id=f"change-{number}")
            client.flush()
            tell("acknowledged")
            time.sleep(0.5)


if __name__ == "__main__":
    main()
