"""`LargePayloads`: lets an ingest fetch a large payload from one relay only.

The archive records each relay's copy of a header, but keeps the payload once. So when one relay
has served a payload that matches its header, the others are asked to leave large payloads out. Each
is then asked again for those that are still needed: a relay that serves a bad payload or withholds
a message costs time, and loses nothing.
"""

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import chain
from typing import Final

from luxrelay.bus import constants as c
from luxrelay.errors import SyncRemoteError
from luxrelay.spark.source.connection import CONTENTS_MAX, PAGE_BYTES, Served, is_whole
from luxrelay.spark.source.tasks.other_copies import ListedHeaders, Ranges, lanes_of
from luxrelay.spark.source.tasks.raw_rows import HashedMessage, SkippedMessage
from luxrelay.sync.messages import PageFlow, SyncPage, WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient

SMALL_BYTES: Final = 4_096
"""A payload up to this size costs less than its signature, and is fetched from every relay."""
_SMALL_ONLY: Final = PageFlow(silence_s=10.0, blob_bytes=SMALL_BYTES)
_HAS_MORE_TO_CHECK: Final = c.FLAG_KZG_COMMITMENT | c.FLAG_TFHE_SIDECAR

Pages = Iterator[tuple[bytes, SyncPage]]
"""Pages, each with its namespace."""


class LargePayloads:
    """The large payloads that the relays have served so far, of one group of ranges."""

    def __init__(self) -> None:
        self._headers: set[bytes] = set()

    def note(self, served: Served) -> Served:
        """Return the same messages; those whose payloads were found to match are marked."""
        messages, seqs = served
        return [self._hashed(x) if len(x.blob) > SMALL_BYTES else x for x in messages], seqs

    def _hashed(self, message: WireMessage) -> WireMessage:
        header, blob = message.header, message.blob
        if header in self._headers or header[c.OFFSET_FLAGS] & _HAS_MORE_TO_CHECK:
            return message
        if not header.startswith(hashlib.sha3_256(blob).digest(), c.OFFSET_COMMITMENT):
            return message
        if not header.startswith(len(blob).to_bytes(4), c.OFFSET_BLOB_LEN):
            return message
        self._headers.add(header)
        return _as(HashedMessage, message)

    def pages(
        self, client: RelaySyncClient, wanted: Ranges, whole: Callable[[Ranges], Pages]
    ) -> Pages:
        """Yield a relay's messages without the known payloads; ``whole`` reads with all of them."""
        lanes = lanes_of(wanted)
        pages = client.iter_lanes(lanes, max_bytes=PAGE_BYTES, held=True, flow=_SMALL_ONLY)
        try:
            first = next(pages, None) if self._headers else None
        except SyncRemoteError:  # a relay of the base protocol knows no call with lanes
            first = None
        if first is None:
            yield from whole(wanted)
            return
        needed, room = set[bytes](), CONTENTS_MAX * sum(x.to_seq - x.from_seq for x in lanes)

        def count(page: SyncPage) -> None:
            nonlocal room
            if (room := room - len(page.messages)) < 0:
                raise SyncRemoteError("the relay's pages do not end", where=client.address)

        for page in chain([first], pages):
            count(page)
            needed |= {x.header for x in page.messages if not is_whole(x)} - self._headers
            ready = [x for x in page.messages if x.header not in needed]
            ready = [x if is_whole(x) else _as(SkippedMessage, x) for x in ready]
            yield page.namespace_id, replace(page, messages=ready)
        for namespace, again in whole(ListedHeaders(needed, {}).beside(set())):
            count(again)
            yield (
                namespace,
                replace(again, messages=[x for x in again.messages if x.header in needed]),
            )


def _as(kind: type[WireMessage], one: WireMessage) -> WireMessage:
    return kind(one.header, one.blob, one.received_at, one.expires_at, one.finality)
