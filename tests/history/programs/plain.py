"""A client that is given its relays, its token and its topic, and no option."""

import json
import logging
import os
import struct
import subprocess
import sys
import time
from itertools import count
from pathlib import Path
from random import Random

from luxrelay import Client, LogHandler
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.errors import PublishError
from luxrelay.keyfile import create_key_file

from .common import SETTINGS, asked_to_stop, described, tell

RELAYS, TOKEN, TOPIC = SETTINGS["relays"], SETTINGS["token"], SETTINGS["topic"]
HOME = Path(SETTINGS["home"])


def publish_until_stopped(publish, batch=1, pause_s=0.1):
    """``publish`` takes texts, and returns the error, or nothing if they are acknowledged."""
    name, run = SETTINGS["name"], SETTINGS["run"]
    rng, numbers = Random(f"{SETTINGS['seed']} {name} {run}"), count(1)
    while not asked_to_stop():
        # The larger travel apart from their headers.
        sizes = rng.choices((10, 30_000), (9, 1), k=batch)
        texts = [f"{name}.{run}.{next(numbers)} {rng.randbytes(size).hex()}" for size in sizes]
        for text in texts:
            tell("sent", **described(text.encode()))
        if error := publish(texts):
            tell("error", text=str(error)[:300])
        else:
            for text in texts:
                tell("acknowledged", **described(text.encode()))
        time.sleep(pause_s)


def python():
    def publish(texts):
        try:
            client.publish(TOPIC, *texts)
        except PublishError as error:
            return error
        return None

    with Client(RELAYS, TOKEN) as client:
        publish_until_stopped(publish)


def pub():
    def publish(texts):
        line = [sys.executable, "-m", "luxrelay", "pub", "--gateway", ",".join(RELAYS), TOPIC]
        done = subprocess.run([*line, *texts], capture_output=True, text=True, check=False)
        return done.returncode and f"exit code {done.returncode}: {done.stderr}"

    os.environ["LUXRELAY_TOKEN"] = TOKEN
    publish_until_stopped(publish, batch=3, pause_s=1.0)


def curl():
    def publish(texts):
        (text,) = texts
        signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
        message = signer.sign(text.encode(), time.time_ns() // 1_000_000)
        lengths = struct.pack(">HI", len(message.header), len(message.blob))
        body = message.parent + lengths + message.header + message.blob
        for relay in RELAYS:
            line = [
                *("curl", "--silent", "--fail", "--noproxy", "*", "--max-time", "10"),
                *("-H", f"Authorization: Bearer {TOKEN}", "--data-binary", "@-"),
                *("-H", "Content-Type: application/vnd.luxrelay.messages"),
                f"http://{relay}/v1/messages",
            ]
            done = subprocess.run(line, input=body, capture_output=True, check=False)
            if done.returncode == 0 and json.loads(done.stdout)["receipts"][0]["stored"]:
                return None
        return f"exit code {done.returncode}: {done.stdout}"

    publish_until_stopped(publish, pause_s=0.3)


def log():
    """A log call that has returned counts as acknowledged."""
    logger = logging.getLogger("audit")
    logger.propagate = False
    logger.addHandler(LogHandler(TOPIC, RELAYS, TOKEN))
    publish_until_stopped(lambda texts: logger.warning("%s", *texts))


def sink():
    from pyspark.errors import PySparkException

    from luxrelay.archive import ArchiveSession

    def publish(texts):
        rows = session.spark.createDataFrame([(each,) for each in texts], "payload STRING")
        try:
            rows.coalesce(1).write.format("luxrelay").options(**options).mode("append").save()
        except PySparkException as error:
            return error
        return None

    key, token = HOME / f"{SETTINGS['run']}.pem", HOME / "token"
    create_key_file(key, SigningKey.generate())
    token.write_text(TOKEN)
    options = {"gateway": ",".join(RELAYS), "tokenFile": token, "keyFile": key, "topic": TOPIC}
    with ArchiveSession() as session:
        publish_until_stopped(publish, batch=20, pause_s=3.0)


def reader():
    with Client(RELAYS, TOKEN) as client:
        for message in client.subscribe(TOPIC):
            for record in message.records:
                tell("record", **described(record.payload))


if __name__ == "__main__":
    roles = {each.__name__: each for each in (python, pub, curl, log, sink, reader)}
    roles[SETTINGS["name"]]()
