"""The Python client as the table drives it; `vectors/lies/FORMAT.md` has the lines it speaks."""

import asyncio
import json
import logging
import sys
from functools import partial
from pathlib import Path

import paced_clock  # before a module takes the real one

from luxrelay import AsyncClient, Last, SigningKey, connect
from luxrelay.bus import SignatureScheme
from luxrelay.client import SubscriberConfig
from luxrelay.errors import ClientRemoteError, LuxRelayError


def say(task, kind, **fields):
    print(json.dumps({"id": task["id"], "type": kind, **fields}), flush=True)


def say_event(task, event):
    names = {"first", "last", "reason", "relay", "witness", "topic"} & set(dir(event))
    fields = {name: getattr(event, name) for name in names}
    if lane := getattr(event, "namespace_id", None):
        fields["lane"] = lane.hex()
    say(task, type(event).__name__.lower(), **fields)


async def subscribe(client, task):
    options = {name: task[name] for name in ("pattern", "senders") if name in task}
    if "folder" in task:
        options["position"] = Path(task["folder"], "position")
    async with client.subscribe(
        None if "pattern" in task else task["topic"],
        start=Last(task["last"]) if "last" in task else task.get("start", "earliest"),
        on_event=partial(say_event, task),
        config=SubscriberConfig(refill_s=task["failoverS"]),
        **options,
    ) as subscription:
        while not task["stop"].is_set():
            if message := await subscription.receive(0.25):
                say(task, "message", text=message.text, late=message.late)


async def history(client, task):
    options = {"senders": task["senders"]} if "senders" in task else {}
    page = await client.history(task["topic"], **options)
    for message in page:
        say(task, "message", text=message.text, late=False)
    for each in page.refused:
        say_event(task, each)
    if page.incomplete or page.unavailable:
        say(task, "incomplete", reason=page.incomplete)


async def work(client, task):
    async def handle(job):
        say(task, "message", text=job.text, late=job.late)

    on_event = partial(say_event, task)
    await client.work(task["topic"], handle, group="workers", stop=task["stop"], on_event=on_event)


async def publish(client, task):
    for text in task["texts"]:
        receipt = await client.publish(task["topic"], text)
        say(task, "receipt", text=text, seq=receipt.seq)


async def run(task):
    relays = connect(task["relays"], task["token"], failover_s=task["failoverS"], connect_s=60)
    key = SigningKey.from_seed(SignatureScheme.ED25519, bytes.fromhex(task["seed"]))
    act = {each.__name__: each for each in (subscribe, history, work, publish)}[task["do"]]
    try:
        options = {name: task[name] for name in ("replicas", "owners") if name in task}
        async with AsyncClient(relays, key=key, **options) as client:
            await act(client, task)
    except LuxRelayError as error:
        say(task, "rejected" if isinstance(error, ClientRemoteError) else "error", text=str(error))
    except Exception as error:
        logging.getLogger().exception("task %s", task["id"])
        say(task, "crash", text=repr(error))
    finally:
        say(task, "ended")


async def main():
    tasks = {}
    while line := await asyncio.to_thread(sys.stdin.readline):
        task = json.loads(line)
        if task["do"] == "tick":
            for _ in range(task["turns"]):
                await asyncio.sleep(0)
            paced_clock.allow(task["seconds"])
            say(task, "tick", now=paced_clock.now())
        elif task["do"] == "stop":
            tasks[task["id"]]["stop"].set()
        else:
            tasks[task["id"]] = task
            task |= {"stop": asyncio.Event(), "running": asyncio.create_task(run(task))}


if __name__ == "__main__":
    asyncio.run(main())
