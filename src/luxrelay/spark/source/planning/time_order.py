"""Ends a limited micro-batch at one point in time in all lanes.

Spark's watermark follows the newest row of a batch and drops older rows of later batches. So a
batch takes the oldest unread messages, whichever lanes they are in: by ``received_at``, or with
``rows=messages`` by signing time. Both rise with the sequence, so the cut is found by bisection
over a few headers of each lane.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from luxrelay.errors import SyncRemoteError, SyncUnreachableError
from luxrelay.spark.source.client import warn_of_fault
from luxrelay.spark.source.connection import connect, timestamp_of
from luxrelay.spark.source.offsets import Offsets, advance, head_seq
from luxrelay.spark.source.relays.arrivals import ArrivalFinder
from luxrelay.spark.source.relays.headers import headers_at, message_near
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient

Slots = Mapping[str, int]
"""One sequence for each of some namespaces."""
Times = Callable[[Slots], Mapping[str, int]]
"""Returns the time of each slot's message; for an empty slot, that of the next one."""

_SLACK: Final = 64
"""A batch may stay below its limit by one part in this many, which saves the last bisections."""


def advance_in_time(start: Slots, target: Slots, sequences_max: int, times: Times) -> Offsets:
    """Return the offsets after the oldest sequences between ``start`` and ``target``.

    They are at most ``sequences_max``, and one or more unless there is nothing to read. Lanes whose
    messages have the same time get equal shares.
    """
    behind = {name: last - start.get(name, 0) for name, last in target.items()}
    behind = {name: count for name, count in behind.items() if count > 0}
    if len(behind) < 2 or sum(behind.values()) <= sequences_max:
        return advance(start, target, sequences_max)
    backlog = _UnreadRange(start, times)
    # Each lane gives at least `low` sequences and at most `high`.
    low = dict.fromkeys(behind, 0)
    high = {name: min(count, sequences_max) for name, count in behind.items()}
    while sum(low.values()) < sequences_max - sequences_max // _SLACK:
        pivot = backlog.pivot(low, high)
        cut = backlog.up_to(pivot, low, high)
        if sum(cut.values()) <= sequences_max:
            low = cut
        else:
            _, place, name = pivot
            high = cut | {name: place - 1}
    taken = {name: start.get(name, 0) + count for name, count in low.items() if count}
    return dict(sorted({**start, **taken}.items()))


_Key = tuple[int, int, str]
"""The order of unread messages: time, place in the lane's backlog from 1, lane."""


class _UnreadRange:
    """The unread messages of all lanes; asks for each time once, and for many lanes together."""

    def __init__(self, start: Slots, times: Times) -> None:
        self._start = start
        self._times = times
        self._known: dict[tuple[str, int], int] = {}

    def pivot(self, low: Slots, high: Slots) -> _Key:
        """Return a message with a quarter or more of the undecided ones on either side."""
        middles = {x: (low[x] + high[x] + 1) // 2 for x in low if low[x] < high[x]}
        keys = sorted(self._keys(middles), reverse=True)
        half = (sum(high.values()) - sum(low.values())) / 2
        while True:
            key = keys.pop()
            half -= high[key[2]] - low[key[2]]
            if half <= 0:
                return key

    def up_to(self, pivot: _Key, low: Slots, high: Slots) -> dict[str, int]:
        """Return how many messages of each lane come no later than ``pivot``, within the bounds."""
        # The pivot fixes the count of its own lane, even if the times in that lane do not rise.
        own = {pivot[2]: pivot[1]}
        low, high = {**low, **own}, {**high, **own}
        while middles := {x: (low[x] + high[x] + 1) // 2 for x in low if low[x] < high[x]}:
            for key in self._keys(middles):
                _, place, name = key
                if key <= pivot:
                    low[name] = place
                else:
                    high[name] = place - 1
        return low

    def _keys(self, places: Slots) -> list[_Key]:
        new = {name: place for name, place in places.items() if (name, place) not in self._known}
        if new:
            times = self._times({x: self._start.get(x, 0) + place for x, place in new.items()})
            self._known |= {(name, place): times[name] for name, place in new.items()}
        return [(self._known[name, place], place, name) for name, place in places.items()]


class RelayTimes:
    """`Times` from the first relay that holds each slot, among those that the finder asks."""

    def __init__(self, finder: ArrivalFinder) -> None:
        self._options, self._finder = finder.options, finder
        self._heads = {
            relay: {head.namespace_id.hex(): head for head in held}
            for relay, held in finder.heads.items()
            if relay not in finder.faults
        }
        self._clients: dict[str, RelaySyncClient] = {}

    def close(self) -> None:
        """Close the connections."""
        for client in self._clients.values():
            client.close()

    def __call__(self, slots: Slots) -> dict[str, int]:
        """Return the times; 0 for what no relay holds, which then delays nothing.

        Raises:
            SyncUnreachableError: the last relay has stopped answering.

        """
        found: dict[str, int] = {}
        for relay, heads in list(self._heads.items()):
            held = [
                (heads[name], seq)
                for name, seq in slots.items()
                if name not in found
                and name in heads
                and 0 < heads[name].earliest_seq <= seq <= head_seq(heads[name])
            ]
            if not held:
                continue
            if relay not in self._clients:
                self._clients[relay] = connect(relay, self._options)
            try:
                for head, messages in _first_messages(self._clients[relay], held):
                    if verifier := self._finder.verifier:
                        messages = verifier.valid(relay, head.parent_id, messages)  # noqa: PLW2901
                    if messages:
                        found[head.namespace_id.hex()] = self._time_of(messages[0])
            except (SyncUnreachableError, SyncRemoteError) as error:
                self._finder.faults[relay] = error
                warn_of_fault(self._options, relay, error)
                del self._heads[relay]
                if not self._heads and isinstance(error, SyncUnreachableError):
                    raise
        return {name: found.get(name, 0) for name in slots}

    def _time_of(self, message: WireMessage) -> int:
        return message.received_at if self._options.rows == "raw" else timestamp_of(message)


def _first_messages(
    client: RelaySyncClient, slots: Sequence[tuple[PeerHead, int]]
) -> Iterator[tuple[PeerHead, list[WireMessage]]]:
    """Yield the message in each slot, or the first one after it."""
    for (head, seq), page in headers_at(client, slots):
        yield head, page.messages or message_near(client, head, seq)
