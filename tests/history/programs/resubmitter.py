"""Submits jobs with an id, some with a delay, and submits again after each error or kill."""

import time
from pathlib import Path

from luxrelay import Client
from luxrelay.errors import PublishError

from .common import SETTINGS, asked_to_stop, relays, tell

DELAYS_S = 0, 0, 0, 1, 0, 4, 0, 12


def submit(client, word, delay_s):
    """Publish a job until it has a receipt."""
    without = SETTINGS["without"]
    options = {
        "id": None if "id" in without else word,
        "delay_s": delay_s * ("delay" not in without),
    }
    while True:
        tell("sent", word=word, delay_s=delay_s)
        try:
            client.publish(SETTINGS["topic"], f"{word} ", timeout_s=5, **options)
        except (PublishError, TimeoutError) as error:
            tell("error", text=str(error)[:300])
            time.sleep(0.2)
        else:
            return


def main():
    record = Path(SETTINGS["home"], "submitted")
    number = record.stat().st_size if record.exists() else 0
    # Each run has a new key, so the copies of a job are in different lanes.
    with Client(relays(), replicas=2) as client, record.open("ab", buffering=0) as submitted:
        while not asked_to_stop():
            word = f"{SETTINGS['name']}.{number}"
            for _ in range(1 + (number % 3 == 0)):  # as if a receipt were lost
                submit(client, word, DELAYS_S[number % len(DELAYS_S)])
            tell("acknowledged", word=word)
            time.sleep(0.15)  # a kill now leaves a job that is stored and not recorded
            number += submitted.write(b".")


if __name__ == "__main__":
    main()
