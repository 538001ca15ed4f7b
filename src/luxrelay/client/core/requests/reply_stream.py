"""`follow`: the replies to one caller, over any number of connections and relays.

After a failure it subscribes again behind the last position, so nothing is lost or repeated. What
came into a reported gap meanwhile is read from the relay's pages. A position is valid at every
relay, so it continues at the next when one fails, falls behind or is impaired. The relay leaves out
the replies to other callers, so sequences cannot be counted as a subscriber's `Reader` does.

Source: docs/reference/http.md.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace

from luxrelay.bus.model.events import Dropped, Live, Progress
from luxrelay.client.calls import Query
from luxrelay.client.core.backoff import Retry
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.ports import ReadRelay, Stream
from luxrelay.client.core.relay_choice import FAULTS
from luxrelay.client.core.subscriptions.paging import RangePages
from luxrelay.client.core.subscriptions.place import Place
from luxrelay.client.core.subscriptions.reconnection import Lost, Reconnection
from luxrelay.client.core.subscriptions.request import Subscribe
from luxrelay.client.core.witnesses.lag_check import LagCheck
from luxrelay.client.values import Event, Message
from luxrelay.client.wire.events import Began


async def follow(
    core: ClientCore[ReadRelay], topic: str, wanted: Subscribe, *, retry: Retry, lost: Lost
) -> AsyncGenerator[Message | Live]:
    """Yield each message once, and `Live` when a stream is up to date, until closed.

    Raises:
        ClientUnreachableError: no relay has taken the first stream in time.
        ClientRefusedError: the relays refuse the subscription.
        ClientRemoteError: the relays sent something unusable.
    """
    relays = core.relays_for([topic])
    place = Place()
    again = Reconnection(relays, retry, lost, core.runtime)
    check = LagCheck(core.runtime, relays, core.witnesses, wanted, place.position)
    with check.running():
        while True:
            relay = await again.best_relay(wanted, place)
            try:
                stream, _ = await again.subscribe(relay, wanted, place, None)
                async with (
                    aclosing(stream),
                    aclosing(_read(again, relay, stream, place, wanted)) as events,
                ):
                    check.watch.opened(relay, stream)
                    async for event in events:
                        yield event
            except FAULTS as fault:
                pause_s = again.failed(relay, fault)
            finally:
                check.watch.closed()
            await core.runtime.sleep(pause_s)


async def _read(
    again: Reconnection[ReadRelay],
    relay: ReadRelay,
    stream: Stream,
    place: Place,
    wanted: Subscribe,
) -> AsyncGenerator[Message | Live]:
    had_gaps = bool(place.gaps.ranges)
    while True:
        for event in await stream.receive():
            again.received(relay, event, wanted)
            if not isinstance(event, Event | Began | Progress) or not place.take(event):
                continue
            if isinstance(event, Message | Live):
                yield event
            # A stream delivers what fills a gap, unless it has dropped that or was closed then.
            is_dropped = isinstance(event, Dropped) and event.late > 0
            if is_dropped or (had_gaps and isinstance(event, Live)):
                async with aclosing(refill(relay, place)) as filled:
                    async for message in filled:
                        yield message


async def refill(relay: ReadRelay, place: Place) -> AsyncGenerator[Message]:
    """Yield what a relay has of the reported gaps."""
    for lane, first, last in place.gaps.spans():
        pages = RangePages(Query(namespace_id=lane, after_seq=first - 1, to_seq=last))
        while pages.has_more:
            for each in (await pages.read(relay.page)).messages:
                if place.gaps.fill(each.header.namespace_id, each.header.seq):
                    place.gaps.read(each.header.encode())
                    yield replace(each, late=True)
