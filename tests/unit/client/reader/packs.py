"""Histories whose messages are packs: kills, failover and erasures fall between two records.

The liar gives excerpts of what it hides. The promises of `History` hold for a pack once all its
records that were never erased are delivered; the promises here are about single records.
"""

import random
from collections import Counter, defaultdict
from dataclasses import replace

import trio
from tests.support.packed import signed_pack

from luxrelay.bus import MsgHeader
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import record_id
from luxrelay.client import Message
from luxrelay.client.core.activity import Receiving

from .histories import BUSY_S, LAG_S, History
from .relays import seq_of


def _without(message, indexes):
    excerpt = Excerpt.of_pack(message.header, message.blob).without(indexes)
    return replace(message, blob=None, excerpt=excerpt.encode())


class PackedHistory(History):
    def __init__(self, seed):
        super().__init__(seed)
        self._draws = random.Random(f"packs {seed}")
        self.is_explicit = self._draws.random() < 0.3
        self.counts, self.erased = {}, defaultdict(set)
        self.records = defaultdict(list)
        """For each pack, when each index was delivered, and whether it was late."""
        self.in_hand = Counter()
        """How often a run has ended with a record."""
        self._wrong = []
        if self.liar and self._draws.random() < 0.5:
            self.liar._instead = lambda message: [_without(message, [0])]

    def _signed(self, number, time_ms):
        count = self._draws.randint(2, 5)
        records = [b"%d" % x for x in range(count)]
        made = signed_pack(self.signers[number], *records, time_ms=time_ms, version=1 + number % 2)
        header = MsgHeader.decode(made.header)
        self.counts[header] = count
        times = {"received_at": time_ms, "expires_at": 2**50}
        return Message(header=header, blob=made.blob, parent=made.parent, **times)

    async def _erase(self, lane=None):
        settled = [x for x in self.published.values() if x.at < trio.current_time() - LAG_S]
        if lane is None and settled and self._draws.random() < 0.7:
            await self._erase_record(self._draws.choice(settled[-8:]))
        else:
            await super()._erase(lane)

    async def _erase_record(self, entry):
        """The order reaches the relays one after another."""
        header, erased = entry.message.header, self.erased[entry]
        left = sorted(set(range(self.counts[header])) - erased)
        if len(left) < 2:
            return
        erased.add(self._draws.choice(left))
        self.tell("erase records", sorted(erased), "of", entry)
        for relay in self.honest:
            rows = relay.lanes.get(header.namespace_id)
            if rows and header == getattr(rows.messages.get(header.seq), "header", None):
                rows.messages[header.seq] = _without(entry.message, erased)
                rows.changed()
            await trio.sleep(self._draws.choice([0, 0, 1]))

    async def _publish(self, number, is_hidden):
        before = len(self.published)
        if "erasure" in self.faults and self._draws.random() < 0.3:
            self._tasks.start_soon(self._erase_soon, before)
        await super()._publish(number, is_hidden)

    async def _erase_soon(self, position):
        await trio.sleep(LAG_S + 1)
        await self._erase_record(list(self.published.values())[position])

    def _options(self, core):
        return super()._options(core) | {"explicit": self.is_explicit}

    async def _receive(self, reader):
        last = None
        try:
            while True:
                message = await reader.take(None, Receiving())
                signed = MsgHeader.decode(message.header.encode())
                if (entry := self.published.get(signed)) is None:
                    message.ack() if self.is_explicit else None
                    continue
                self._note_record(entry, message)
                last = entry, message.index
                await self._maybe_disturb(entry)
                if self.is_explicit:
                    message.ack()
                last = None
        finally:
            self.in_hand[last] += 1

    def _note_record(self, entry, message):
        self.tell("deliver", entry, "record", message.index, "late" * message.late)
        own_id = record_id(entry.message.header.content_id, message.index)
        if (message.header.content_id, message.text) != (own_id, str(message.index)):
            self._wrong.append(f"wrong record {message.index}: {entry}")
        self.records[entry].append((message.index, trio.current_time(), message.late))

    async def _maybe_disturb(self, entry):
        if trio.current_time() > BUSY_S or self._draws.random() > 0.04:
            return
        if self._draws.random() < 0.3:
            await self._cut()
            await trio.sleep(0.1)
            return
        if "erasure" in self.faults and entry.at < trio.current_time() - LAG_S:
            self._tasks.start_soon(self._erase_record, entry)
        self._stop.set()
        await trio.sleep_forever()

    def broken(self):
        for entry, deliveries in self.records.items():
            firsts = {index: (at, late) for index, at, late in reversed(deliveries)}
            owed = set(range(self.counts[entry.message.header])) - self.erased[entry]
            if owed <= firsts.keys():
                self.delivered[entry] = [max(firsts[index] for index in owed)]
        checks = self._repeats, self._unreported, self._disorder
        return [*self._wrong, *super().broken(), *(each for check in checks for each in check())]

    def _repeats(self):
        is_flagged = self.liar and self.liar.lies["replays"] != "none"
        may_repeat = "lost ids" in self.faults and (is_flagged or self.eras)
        for entry, deliveries in self.records.items():
            yield from [f"from before the start: {entry}"] * entry.precedes_start
            for index, count in Counter(index for index, *_ in deliveries).items():
                if count > 1 + self.in_hand[entry, index] and not may_repeat:
                    yield f"repeated record {index}: {entry}"

    def _unreported(self):
        """A record is lost only with a gap, once its lane has gone on."""
        for entry, deliveries in self.records.items():
            lane, seq = entry.message.header.namespace_id, seq_of(entry.message)
            later = (x.message.header for x in self.records if x is not entry)
            if self.eras[lane] or not any(x.namespace_id == lane and x.seq > seq for x in later):
                continue
            gaps = [x for x in self.gaps if x.namespace_id == lane and x.first <= seq <= x.last]
            had = {index for index, *_ in deliveries}
            for index in set(range(self.counts[entry.message.header])) - had:
                if not any(not each.records or index in each.records for each in gaps):
                    yield f"unreported record {index}: {entry}"

    def _disorder(self):
        for entry, deliveries in self.records.items() if not self.liar else ():
            indexes = list(dict.fromkeys(index for index, _, late in deliveries if not late))
            # Relays that an order has not reached yet may give more after a restart.
            kept = [each for each in indexes if each not in self.erased[entry]]
            yield from [f"records out of order: {entry}"] * (kept != sorted(kept))
