"""`TopicSender`: serves one peer's subscription to the topic stream.

It sends the names and the operator's policies. Then it compares, in the order of time, all stored
messages that the peer's patterns match, and sends what the peer lacks. Meanwhile and afterwards it
sends each message that the relay stores. The stream is reliable, so nothing has to be compared
periodically: without new messages no frame is sent and no timer runs.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import compress
from typing import Final

import trio

from luxrelay._relay.batch import Batch
from luxrelay._relay.log import field_log
from luxrelay._relay.wakeup import LoopWakeup
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus._patterns import TopicPattern
from luxrelay.errors import StoreError
from luxrelay.net.addresses import peer_text
from luxrelay.net.streams import RelayStream, encode_frame, read_frame
from luxrelay.node._link import wire
from luxrelay.node._link.backlog import PeerBacklog, WorkKind
from luxrelay.node._link.parts import StreamParts
from luxrelay.node._link.wire import Entry, Kind
from luxrelay.store import StoredMessage
from luxrelay.sync import WireMessage

log = field_log(logging.getLogger("luxrelay.node._topic_stream"))

ANSWER_S: Final = 120.0
"""How long the peer may take to answer a frame that has been written."""
_NAMES_PAUSE_S: Final = 0.05
_OFFERS_PAUSE_S: Final = 0.05


class TopicSender:
    """`run` is for the loop; any thread may call the other methods."""

    def __init__(
        self, parts: StreamParts, stream: RelayStream, patterns: Sequence[TopicPattern]
    ) -> None:
        self._parts = parts
        self._stream = stream
        self._turn = trio.Lock()
        self._answers, self._answered = trio.open_memory_channel[list[bytes]](1)
        self._due = {each: LoopWakeup() for each in WorkKind}
        self.backlog = PeerBacklog(
            patterns,
            parts.names.name_of,
            lambda work: self._due[work].tell(),
            unnamed_max=2 * parts.store.config.namespaces_max,
        )
        self._names_cursor = b""
        self._policies_sent: set[NamespaceId] = set()

    def stored(self, batch: Batch, pushed: Callable[[NamespaceId], bool]) -> None:
        """Queue messages that the relay has stored; ``pushed`` says of which it is the source."""
        self.backlog.add(batch, self._stream.peer, pushed, time.monotonic())

    def names_changed(self) -> None:
        """Learn that the relay has new names or policies."""
        self._due[WorkKind.NAME].tell()

    async def run(self) -> None:
        """Send until the stream fails, which raises."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read_answers)
            await self._send_names()  # first, because the peer compares only topics that it knows
            for task in (self._keep_names, self._keep_own, self._keep_relayed, self._keep_compared):
                nursery.start_soon(task)

    async def _read_answers(self) -> None:
        """Read also while nothing is asked, or the end of an idle stream would go unnoticed."""
        while True:
            kind, fields = wire.decode(await read_frame(self._stream, wire.ANSWER_BYTES_MAX))
            if kind is not Kind.ANSWER or not self._turn.locked():
                raise wire.malformed()
            await self._answers.send(fields)

    async def _call(self, kind: Kind, fields: Iterable[bytes] = ()) -> bytes:
        """Send a frame and return its answer; the tasks take turns, so none delays another long."""
        async with self._turn:
            self._parts.metrics.frames += 1
            await self._stream.send_all(encode_frame(wire.encode(kind, fields)))
            with trio.fail_after(ANSWER_S):
                return b"".join(await self._answered.receive())

    async def _keep_names(self) -> None:
        while True:
            await self._due[WorkKind.NAME].wait(math.inf)
            await trio.sleep(_NAMES_PAUSE_S)
            await self._send_names()

    async def _send_names(self) -> None:
        await self._send_policies()
        more = True
        while more:
            page = self._parts.names.since(self._names_cursor, wire.NAMES_MAX)
            names, self._names_cursor, more = page
            if names:
                await self._call(Kind.NAMES, [each.encode() for each in names])
                self.backlog.named(names, time.monotonic())
        while names := self.backlog.take_names():
            await self._call(Kind.NAMES, [each.encode() for each in names])

    async def _send_policies(self) -> None:
        """Send those that the peer would otherwise replace by the open policy of its pattern."""
        chains = self._parts.policies.chains
        self._policies_sent &= chains.keys()
        for topic in chains.keys() - self._policies_sent:
            name, chain = self._parts.names.name_of(topic), chains[topic]
            if name and self.backlog.matches(name):
                self._policies_sent.add(topic)
                fields = [name.encode(), *(x.encode() for x in chain.versions[: chain.given])]
                if len(wire.encode(Kind.POLICY, fields)) <= wire.FRAME_BYTES_MAX:
                    await self._call(Kind.POLICY, fields)
                else:
                    words = "a policy file is too large to be sent; give it to the peer too"
                    log(
                        logging.ERROR,
                        words,
                        peer=peer_text(self._stream.peer),
                        namespace=topic.hex(),
                    )

    async def _keep_own(self) -> None:
        while True:
            await self._due[WorkKind.PUSH].wait(math.inf)
            while queued := self.backlog.take_own():
                if messages := [(x.parent, message) for x, message in queued if message]:
                    await self._send(Kind.LIVE, messages)
                else:
                    await self._offer(Kind.LIVE, [entry for entry, _ in queued])

    async def _keep_relayed(self) -> None:
        while True:
            entries, due = self.backlog.take_relayed(time.monotonic())
            if entries:
                await self._offer(Kind.LIVE, entries)
            elif due < math.inf:  # the pause collects them: a frame costs more than an entry
                await trio.sleep(max(due - time.monotonic(), _OFFERS_PAUSE_S))
            else:
                await self._due[WorkKind.OFFER].wait(math.inf)

    async def _keep_compared(self) -> None:
        while True:
            from_ms, due = self.backlog.take_comparison(time.monotonic())
            if from_ms is None:
                await self._due[WorkKind.COMPARE].wait(max(0.0, due - time.monotonic()))
            elif await self._compare(from_ms):
                await self._call(Kind.COMPARED)

    async def _compare(self, from_ms: int) -> bool:
        """Send what the peer lacks from a timestamp on; False if the store cannot be read."""
        if not self.backlog.subscribed:
            return True
        self._parts.metrics.comparisons += 1
        after = from_ms.to_bytes(8, "big")
        end = c.MAX_U64.to_bytes(8, "big")  # a wrong clock may have dated messages in the future
        while after != end:
            try:
                rows, last = await trio.to_thread.run_sync(self._page, after, end)
            except StoreError as error:
                self._unreadable(int.from_bytes(after[:8], "big"), error)
                return False
            digest = wire.digest(key for _, key in rows)
            if rows and await self._call(Kind.COMPARE, [after, last, digest]) != b"\x01":
                await self._name({parent for parent, _ in rows})
                await self._offer(Kind.HISTORY, [Entry.decode(x + key) for x, key in rows])
            after = last
        return True

    async def _name(self, topics: Iterable[NamespaceId]) -> None:
        """Repeat names before an offer: the peer may have dropped them, and judges by them."""
        names = [name.encode() for name in map(self._parts.names.name_of, topics) if name]
        for at in range(0, len(names), wire.NAMES_MAX):
            await self._call(Kind.NAMES, names[at : at + wire.NAMES_MAX])

    def _page(self, after: bytes, end: bytes) -> tuple[list[tuple[NamespaceId, bytes]], bytes]:
        """Return parent and key of the next messages that the peer wants, and where they end."""
        rows, last = self._parts.store.timeline(
            after, end, wire.ENTRIES_MAX, self._parts.clock_ms()
        )
        wanted = self.backlog.wanted({parent for parent, _ in rows}, time.monotonic())
        return [each for each in rows if each[0] in wanted], last

    async def _offer(self, kind: Kind, entries: Sequence[Entry]) -> None:
        answer = await self._call(Kind.OFFER, map(Entry.encode, entries))
        if len(answer) != len(entries):
            raise wire.malformed()
        wanted = {each.content_id: each for each in compress(entries, answer)}
        while wanted:
            try:
                messages = await trio.to_thread.run_sync(partial(self._read, wanted))
            except StoreError as error:
                self._unreadable(min(each.timestamp for each in wanted.values()), error)
                return
            await self._send(kind, messages)

    def _read(self, wanted: dict[ContentId, Entry]) -> list[tuple[NamespaceId, WireMessage]]:
        """Return the first of some messages, and remove them and those that are gone."""
        store, now_ms = self._parts.store, self._parts.clock_ms()
        found, gone = store.get_contents(list(wanted)[: store.config.ids_max], now_ms)
        messages = [self._with_sidecar(each, now_ms) for each in found]
        for each in gone:
            del wanted[each]
        parents = [wanted.pop(each.header.content_id).parent for each in found]
        return list(zip(parents, messages, strict=True))

    def _with_sidecar(self, stored: StoredMessage, now_ms: int) -> WireMessage:
        sidecar = None
        if stored.sidecar_len and (reference := stored.header.tfhe_sidecar) is not None:
            sidecar = self._parts.store.get_blob(reference.commitment, now_ms)
        return WireMessage(
            header=stored.header_bytes, blob=stored.blob or b"", sidecar=sidecar or b""
        )

    async def _send(self, kind: Kind, messages: Iterable[tuple[NamespaceId, WireMessage]]) -> None:
        name_of = self._parts.names.name_of  # a topic loses its name only with its messages
        for fields in wire.batches((name, x) for topic, x in messages if (name := name_of(topic))):
            self._parts.metrics.sent += len(fields) // 4
            if again := await self._call(kind, fields):
                self.backlog.compare_again(int.from_bytes(again[:8], "big"), time.monotonic())

    def _unreadable(self, from_ms: int, error: StoreError) -> None:
        peer = peer_text(self._stream.peer)
        log(logging.WARNING, "messages for a peer cannot be read", peer=peer, error=str(error))
        self.backlog.compare_again(from_ms, time.monotonic())
