"""What the programs share: their settings, their events and their payloads."""

import hashlib
import json
import logging
import os
import sys
import time

from luxrelay import connect

SETTINGS = json.loads(sys.argv[1])
logging.basicConfig(format="%(asctime)s %(message)s")


def relays():
    return connect(SETTINGS.get("through") or SETTINGS["relays"], SETTINGS["token"], connect_s=120)


def asked_to_stop():
    return os.path.exists(SETTINGS["stop"])  # noqa: PTH110  it is asked for every message


def tell(kind, **fields):
    """Record an event, with one write so that a kill leaves no half of it."""
    os.write(1, json.dumps({"at": time.monotonic(), "kind": kind, **fields}).encode() + b"\n")


def described(payload):
    """Return the fields that name a payload: its first word, and its hash."""
    word = payload.partition(b" ")[0].decode()
    return {"word": word, "hash": hashlib.sha256(payload).hexdigest()[:16]}
