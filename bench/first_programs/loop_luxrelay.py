"""100 messages at 50 a second, each awaited; prints what is stored and each latency, as JSON."""

import asyncio
import json
import time

from luxrelay import AsyncPublisher, AsyncSubscriber, connect


async def main() -> None:
    """A payload is the time at which it was given to the client."""
    latencies_s: list[float] = []
    async with (
        AsyncPublisher("/bench/1/loop") as publisher,
        AsyncSubscriber("/bench/1/loop") as subscriber,
    ):

        async def read() -> None:
            while len(latencies_s) < 100 and (message := await subscriber.receive(10)):
                latencies_s.append(time.monotonic() - float(message.text))

        reading, began = asyncio.create_task(read()), time.monotonic()
        for number in range(1, 101):
            await asyncio.sleep(began + number / 50 - time.monotonic())
            await publisher.publish(str(time.monotonic()))
        took_s = time.monotonic() - began
        await reading
    with connect().client() as client:
        holes = client.gaps(publisher.lane)
        stored = client.head(publisher.lane).latest_seq - sum(b - a + 1 for a, b in holes)
    print(json.dumps([stored, len(holes), took_s, latencies_s]))


asyncio.run(main())
