"""Thinning: of the older messages of some namespaces, only every Nth is kept.

A message goes when it is older than ``thin_after_ms`` and its sequence is no multiple of the
namespace's ratio, so relays with the same ratio keep the same messages. These always stay: the
newest message of a namespace, a finalized one, a slot with a young candidate, everything above the
contiguous head (a peer may still fill its gaps), and namespaces that an archive reads.

A row of kind ``thinned`` with slot and headerHash remains in the message's slice, about 100 bytes
that ``size_bytes`` does not count. Pages list the slot among their gaps, and a copy that arrives
again is refused. The retention document thins by position in a query and leaves nothing, which
would not give sequences that sync can read.

Each namespace has a position in memory, so after a start the rest is examined once more. A step
reads at most `ROWS_PER_MESSAGE` times its limit. Changes here also concern `query`, `audit` and
docs/explanation/store.md.

Source: LP-6421 §7.1; 21-43, 21-44; decisions J3, P16, P17.
"""

from collections.abc import Iterator
from itertools import groupby
from typing import Final

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.finality import FinalityState
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.slices import Slices
from luxrelay.node.store.writing.batch import PendingWrite

ROWS_PER_MESSAGE: Final = 8
"""Most rows that a step scans for each message that it may delete."""


class ThinWrite(PendingWrite):
    """Takes messages out of the middle; `commit` makes all of it true at once."""

    _KEEPS_FINGERPRINTS = True

    def thin(self, key: bytes) -> None:
        """Delete the message ``key``, and record its slot as thinned."""
        namespace, seq = layout.split_slot(key)
        state = self._known(namespace)
        slot, content = key[: layout.SLOT_BYTES], ContentId(key[layout.SLOT_BYTES :])
        rows = self._touched.read(state, slot, seq)
        row = layout.decode_row(rows[content])
        self._erase(state, slot, rows, content)
        digest = MsgHeader.decode(row.header).header_hash
        where = self._slices.of(row.expires_at)
        self._batch.put_rows(where.table, [(layout.THINNED + slot, digest)])
        self._change(state)


class Thinner:
    """Names the messages that go; under the writer's lock."""

    def __init__(self, ledger: Ledger, config: RelayStoreConfig) -> None:
        self._ledger = ledger
        self._config = config
        self._next: dict[NamespaceId, int] = {}
        self._left: list[tuple[NamespaceId, int]] = []
        """Namespaces that this pass has not come to yet, with their ratios."""

    def victims(self, now_ms: int, limit: int) -> tuple[list[bytes], bool]:
        """Return the keys of messages to thin, and whether the scan is complete."""
        found: list[bytes] = []
        budget = ROWS_PER_MESSAGE * limit
        self._left = self._left or self._thinned()
        while self._left:
            namespace, ratio = self._left[-1]
            state = self._ledger.states.get(namespace)
            if state is None or self._ledger.watermark(state) is not None:
                self._left.pop()  # forgotten, or an archive has come since the pass began
                continue
            for seq, rows in groupby(self._rows(state), lambda row: layout.split_slot(row[0])[1]):
                if budget <= 0 or len(found) >= limit:
                    return found, False
                slot = list(rows)  # one young candidate keeps the others: its slot is no hole
                budget -= len(slot)
                stamps = [layout.decode_row(value).timestamp for _, value in slot]
                if max(stamps) > now_ms - self._config.thin_after_ms:
                    break
                self._next[namespace] = seq
                if seq % ratio:
                    found += [
                        key
                        for key, value in slot
                        if layout.finality_of(value) != FinalityState.FINALIZED
                    ]
            self._left.pop()
            budget -= 1
            if budget <= 0 and self._left:
                return found, False
        self._next = {name: seq for name, seq in self._next.items() if name in self._ledger.states}
        return found, True

    def has_due(self, now_ms: int) -> bool:
        """Return whether a message is due, or may be: this scan is bounded like a step."""
        keys, done = self.victims(now_ms, 1)
        return bool(keys) or not done

    def restart(self) -> None:
        """Restart the scan, because the messages that `victims` returned were not deleted."""
        self._next.clear()
        self._left.clear()

    def _thinned(self) -> list[tuple[NamespaceId, int]]:
        ratios = self._config.thin_ratios
        if not ratios:
            return []
        states = self._ledger.states.values()
        found = [
            (state, ratios.get(state.namespace_id) or ratios.get(state.parent, 0))
            for state in states
            if state.messages
        ]
        watermark = self._ledger.watermark
        return [
            (state.namespace_id, ratio)
            for state, ratio in found
            if ratio and watermark(state) is None
        ]

    def _rows(self, state: NamespaceState) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows that may go: from the position to the head, the newest message aside."""
        name, last = state.namespace_id, min(state.contiguous, state.latest - 1)
        first = max(self._next.get(name, 0), state.earliest)
        if first > last:
            return iter(())
        start, stop = layout.slot_key(name, first), layout.slot_key(name, last)
        return self._ledger.slices.scan(layout.HEADERS, start, layout.after(stop))


def thinned_ranges(
    slices: Slices, namespace: NamespaceId, first: int, last: int, limit: int
) -> list[tuple[int, int]]:
    """Return the lowest ranges ``[first, last]`` of thinned sequences, ``limit`` at most."""
    ranges: list[tuple[int, int]] = []
    stop = layout.after(layout.slot_key(namespace, last))
    for slot in slices.keys(layout.THINNED, layout.slot_key(namespace, first), stop):
        seq = layout.split_slot(slot)[1]
        if ranges and ranges[-1][1] == seq - 1:
            ranges[-1] = (ranges[-1][0], seq)
        elif len(ranges) == limit:
            break
        else:
            ranges.append((seq, seq))
    return ranges
