"""Publish three messages and read on from the last run, with JetStream."""

import asyncio
import sys

import nats


async def main() -> None:
    """The server keeps the position, under the name of a durable consumer."""
    async with await nats.connect(sys.argv[1]) as connection:
        stream = connection.jetstream()
        await stream.add_stream(name="orders", subjects=["orders"])
        for number in range(3):
            await stream.publish("orders", f"order {number}".encode())
        subscription = await stream.pull_subscribe("orders", durable="reader")
        for message in await subscription.fetch(3):
            print(message.metadata.sequence.stream, message.data.decode())
            await message.ack_sync()


asyncio.run(main())
