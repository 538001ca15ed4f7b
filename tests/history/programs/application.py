"""An application with one `Client`, its default settings, and tokens that last ten seconds.

A *user* chats, submits jobs and sends requests; a *worker* does the jobs and answers. Both send a
backlog of readings when they are asked to, and read that of another. `application.mjs` is the same.
"""

import base64
import hmac
import json
import os
import threading
import time
from itertools import count
from pathlib import Path

from luxrelay import Client
from luxrelay.errors import RequestTimeoutError

from .common import SETTINGS, asked_to_stop, described, tell

TOPICS = SETTINGS["topics"]


def token():
    def encoded(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    claims = SETTINGS["claims"] | {"exp": round(time.time()) + SETTINGS["token_s"]}
    signed = b".".join(encoded(json.dumps(x).encode()) for x in ({"alg": "HS256"}, claims))
    signature = hmac.digest(SETTINGS["secret"].encode(), signed, "sha256")
    return (signed + b"." + encoded(signature)).decode()


def payloads(use, size_bytes=20):
    for number in count(1):
        yield f"{SETTINGS['name']}.{use}.{number} ".encode() + os.urandom(size_bytes)


def paced(items, pause_s):
    for item in items:
        if asked_to_stop():
            return
        yield item
        time.sleep(pause_s)


def publish(client, use, pause_s):
    for payload in paced(payloads(use), pause_s):
        tell("sent", use=use, **described(payload))
        client.publish(TOPICS[use], payload)
        tell("acknowledged", use=use, **described(payload))


def ask(client):
    for payload in paced(payloads("requests"), 1):
        tell("asked", use="requests", **described(payload))
        try:
            reply = client.request(TOPICS["requests"], payload)
        except RequestTimeoutError:
            tell("error", use="requests", **described(payload))
        else:
            assert reply.payload == payload
            tell("replied", use="requests", **described(payload))


def send_backlogs(client):
    trigger = Path(SETTINGS["home"], "backlog")
    readings = payloads("readings", SETTINGS["reading_bytes"])
    for _ in paced(count(), 0.2):
        if trigger.exists():
            trigger.unlink()
            backlog = [next(readings) for _ in range(SETTINGS["readings"])]
            for payload in backlog:
                client.send(TOPICS["readings"], payload)
            client.flush()
            for payload in backlog:
                tell("acknowledged", use="readings", **described(payload))


def read(subscriber, use):
    for message in subscriber:
        header = message.header
        place = {"lane": header.namespace_id.hex(), "seq": header.seq, "late": message.late}
        place |= {"id": header.content_id.hex(), "index": message.index}
        tell("delivered", use=use, **described(message.payload), **place)


def handle(job):
    tell("started", use="jobs", **described(job.payload), attempt=job.attempt)
    time.sleep(SETTINGS["job_s"])
    tell("finished", use="jobs", **described(job.payload))


def in_thread(function, *arguments, **options):
    thread = threading.Thread(target=function, args=arguments, kwargs=options, daemon=True)
    thread.start()
    return thread


def main():
    client = Client(SETTINGS["gateways"], token)
    in_thread(read, client.subscribe(TOPICS["followed"]), "readings")
    producers = [in_thread(send_backlogs, client)]
    if SETTINGS["role"] == "user":
        in_thread(read, client.subscribe(TOPICS["chat"]), "chat")
        producers += [
            in_thread(publish, client, "chat", 0.5),
            in_thread(publish, client, "jobs", 0.8),
            in_thread(ask, client),
        ]
    else:
        in_thread(client.serve, TOPICS["requests"], lambda request: request.payload, group="echo")
        in_thread(
            client.work, TOPICS["jobs"], handle, group="workers", concurrency=SETTINGS["slots"]
        )
    tell("opened")
    for each in producers:
        each.join()
    tell("stopped")
    threading.Event().wait()


if __name__ == "__main__":
    main()
