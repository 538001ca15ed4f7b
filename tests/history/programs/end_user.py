"""An end user who chats in a room, or floods it and new topics, until it is asked to stop."""

import time
from itertools import count
from pathlib import Path

import jwt

from luxrelay import Client, connect
from luxrelay.bus import SigningKey
from luxrelay.errors import PublishError

from .common import SETTINGS, asked_to_stop, described, tell

NAME, ROOM, OWN = SETTINGS["name"], SETTINGS["room"], SETTINGS["prefix"]
FLOOD_BYTES = 120_000


def token():
    claims = SETTINGS["claims"] | {"sub": NAME, "topics": [ROOM], "topic_prefixes": [OWN]}
    return jwt.encode(
        claims | {"exp": time.time() + 600}, jwt.Key.load(SETTINGS["secret"], "HS256")
    )


def chat(relays):
    key = Path(SETTINGS["home"], "key.pem")
    with Client(connect(relays, token, connect_s=120), key=key, replicas=2) as client:
        for number in count(1):
            if asked_to_stop():
                return
            payload = f"{NAME}.{SETTINGS['run']}.{number} a line".encode()
            tell("sent", **described(payload), topic=ROOM)
            try:
                client.send(ROOM, payload)
                client.flush()
            except PublishError as error:
                tell("error", text=str(error)[:300], code=error.verdict_code)
            else:
                tell("acknowledged", **described(payload))
            time.sleep(0.5)


def flood(relays):
    """Take a new key and the next relay for each turn, which gets the most out of the budgets."""
    for turn in count():
        if asked_to_stop():
            return
        first = turn % len(relays)
        relay = connect(relays[first:] + relays[:first], token, connect_s=120)
        topics = [f"{OWN}{SETTINGS['run']}-{turn}-{number}" for number in range(20)]
        text = f"{NAME}.{SETTINGS['run']}.{turn}.1 ".encode().ljust(FLOOD_BYTES)
        large = [(topic, text) for topic in (ROOM, *topics[:2])]
        try:
            with Client(relay, key=SigningKey.generate()) as client:
                for topic, payload in (*large, *((each, b"x") for each in topics[2:])):
                    try:
                        client.publish(topic, payload)
                    except PublishError as error:
                        tell("stopped", size=len(payload), text=error.what[:300])
                    else:
                        tell("flooded", size=len(payload))
        except PublishError:  # closing gives up what a fault has left in doubt
            continue
        time.sleep(0.2)


if __name__ == "__main__":
    (flood if SETTINGS["floods"] else chat)(SETTINGS["relays"])
