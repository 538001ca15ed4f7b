"""`PeerCalls`: the frames of a link that are no commits; one is under way at a time.

None is larger than the peer answers promptly, so a commit never waits long behind one.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import compress
from typing import Final

import trio

from luxrelay._relay.log import field_log
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.errors import StoreError
from luxrelay.node._link import wire
from luxrelay.node._link.backlog import PeerBacklog
from luxrelay.node._link.frames import FrameStream
from luxrelay.node._link.parts import StreamParts
from luxrelay.node._link.pushes import parts_of
from luxrelay.node._link.window import LEAST_BYTES, AnswerWindow
from luxrelay.node._link.wire import Disposition, Entry, Kind
from luxrelay.store import StoredMessage

log = field_log(logging.getLogger("luxrelay.node._topic_stream"))

ANSWER_S: Final = 120.0
"""How long the peer may take to answer a frame that has been written."""
TURN_S: Final = 2.0
"""How long the messages of one offer are sent before the rest is offered again. The receiver takes
them from no other peer meanwhile, and another may be much faster."""


class PeerCalls:
    """On the loop; its tasks take turns."""

    def __init__(self, parts: StreamParts, stream: FrameStream, backlog: PeerBacklog) -> None:
        self._parts, self._stream, self._backlog = parts, stream, backlog
        self._turn = trio.Lock()
        self._offering = trio.Lock()
        """To the receiver, a further offer means that the last one's messages have been sent."""
        self._answers, self._answered = trio.open_memory_channel[list[bytes]](1)
        self._window = AnswerWindow(wire.BATCH_BYTES)

    @property
    def entries_max(self) -> int:
        """How many messages one frame offers now."""
        return min(wire.ENTRIES_MAX, self._window.size_bytes // wire.ENTRY_BYTES)

    async def answered(self, fields: list[bytes]) -> None:
        """Take the answer to the frame under way; raises `FrameError` if there is none."""
        if not self._turn.locked():
            raise wire.malformed()
        await self._answers.send(fields)

    async def call(self, kind: Kind, fields: Iterable[bytes] = (), packed: bytes = b"") -> bytes:
        """Send a frame, and return the field of its answer."""
        frame = wire.encode(kind, fields) + packed
        async with self._turn:
            self._parts.metrics.frames += 1
            began = trio.current_time()
            await self._stream.send([frame])
            with trio.fail_after(ANSWER_S):
                answer = b"".join(await self._answered.receive())
            if kind is not Kind.OFFER or len(frame) > LEAST_BYTES:  # it may have waited its turn
                self._window.answered(len(frame), trio.current_time() - began)
        return answer

    async def name(self, topics: Iterable[NamespaceId]) -> None:
        """Repeat names before an offer: the peer may have dropped them, and judges by them."""
        names = [name.encode() for name in map(self._parts.names.name_of, topics) if name]
        for at in range(0, len(names), wire.NAMES_MAX):
            await self.call(Kind.NAMES, names[at : at + wire.NAMES_MAX])

    async def offer(self, kind: Kind, entries: Sequence[Entry]) -> set[Entry]:
        """Send those of some messages that the peer wants; return those that it has refused."""
        refused, count = set[Entry](), wire.ENTRIES_MAX
        while entries:
            count = min(count, self.entries_max)
            part, entries = entries[:count], entries[count:]
            async with self._offering:
                answer = await self.call(Kind.OFFER, map(Entry.encode, part))
                if len(answer) != len(part):
                    raise wire.malformed()
                wanted = list(compress(part, answer))
                left = await self._send(kind, wanted, refused, until=time.monotonic() + TURN_S)
            if left:
                entries, count = [*left, *entries], len(wanted) - len(left)
            count *= 2
        return refused

    async def send_whole(self, entries: Iterable[Entry]) -> None:
        """Send stored messages with their payloads, however large."""
        await self._send(Kind.LIVE, entries, set(), whole=True)

    async def _send(
        self,
        kind: Kind,
        entries: Iterable[Entry],
        refused: set[Entry],
        *,
        whole: bool = False,
        until: float = math.inf,
    ) -> list[Entry]:
        """Send stored messages and add to ``refused``; return those left at ``until``."""
        wanted = {each.content_id: each for each in entries}
        while wanted:
            from_ms = min(each.timestamp for each in wanted.values())
            try:
                found = await trio.to_thread.run_sync(partial(self._read, wanted, whole=whole))
            except StoreError as error:
                self.unreadable(from_ms, error)
                break
            while found:  # the window may change with each frame
                part = next(parts_of([packed for _, packed in found], self._window.size_bytes))
                (sent, packed), found = zip(*found[part], strict=True), found[part.stop :]
                fates = await self.send_packed(kind, sent, b"".join(packed))
                refused.update(
                    x for x, fate in zip(sent, fates, strict=False) if fate == Disposition.AGAIN
                )
                if time.monotonic() >= until:
                    return [*(entry for entry, _ in found), *wanted.values()]
        return []

    async def send_packed(self, kind: Kind, entries: Sequence[Entry], packed: bytes) -> bytes:
        """Send one frame of messages; return the answer, which the backlog has taken."""
        self._parts.metrics.sent += len(entries)
        fates = await self.call(kind, packed=packed)
        self._backlog.answered(entries, fates, time.monotonic())
        return fates

    def _read(self, wanted: dict[ContentId, Entry], *, whole: bool) -> list[tuple[Entry, bytes]]:
        """Return the first of some messages, and remove them and those that are gone."""
        store, now_ms = self._parts.store, self._parts.clock_ms()
        stored, gone = store.get_contents(list(wanted)[: store.config.ids_max], now_ms)
        found = [(each, self._sidecar(each, now_ms), whole) for each in stored]
        size_bytes = 0
        for content_id in gone:
            loser = store.losers.entry(content_id, now_ms)
            if loser is not None and size_bytes >= wire.BATCH_BYTES:
                continue  # the next call reads it
            if loser is not None and (row := store.losers.read(loser)) is not None:
                found.append((row.message, row.sidecar, True))  # no fetcher completes a loser
                size_bytes += loser.size_bytes
            else:
                del wanted[content_id]
        entries = [wanted.pop(message.header.content_id) for message, _, _ in found]
        terms = self._backlog.terms({each.parent for each in entries}, time.monotonic())
        packed = []
        for entry, (message, sidecar, unlimited) in zip(entries, found, strict=True):
            if (own := terms.get(entry.parent)) is not None:
                if unlimited and own.payload_max:
                    own = own._replace(payload_max=wire.FRAME_BYTES_MAX)
                packed.append((entry, own.packed(message.header_bytes, message.blob, sidecar)))
        return packed

    def _sidecar(self, stored: StoredMessage, now_ms: int) -> bytes | None:
        if stored.sidecar_len and (reference := stored.header.tfhe_sidecar) is not None:
            return self._parts.store.get_blob(reference.commitment, now_ms)
        return None

    def unreadable(self, from_ms: int, error: StoreError) -> None:
        """Report that the store cannot be read, and have a later comparison try again."""
        words = "messages for a peer cannot be read"
        log(logging.WARNING, words, peer=self._backlog.relay, error=str(error))
        self._backlog.compare_again(from_ms, time.monotonic())
