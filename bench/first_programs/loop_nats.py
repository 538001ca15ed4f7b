"""The loop of loop_luxrelay.py, with JetStream."""

import asyncio
import json
import sys
import time

import nats


async def main() -> None:
    """A payload is the time at which it was given to the client."""
    latencies_s: list[float] = []
    async with await nats.connect(sys.argv[1]) as connection:
        stream = connection.jetstream()
        await stream.add_stream(name="loop", subjects=["loop"])
        subscription = await stream.subscribe("loop", ordered_consumer=True)

        async def read() -> None:
            while len(latencies_s) < 100:
                message = await subscription.next_msg(10)
                latencies_s.append(time.monotonic() - float(message.data))

        reading, began = asyncio.create_task(read()), time.monotonic()
        for number in range(1, 101):
            await asyncio.sleep(began + number / 50 - time.monotonic())
            await stream.publish("loop", str(time.monotonic()).encode())
        took_s = time.monotonic() - began
        await reading
        state = (await stream.stream_info("loop")).state
    print(json.dumps([state.messages, state.last_seq - state.messages, took_s, latencies_s]))


asyncio.run(main())
