"""Announces to the mesh what clients have published here.

A worker thread signs for a whole commit, and the loop sends it in one call. Small messages of one
namespace share an envelope and its signature; the router signs single envelopes for peers that take
no batches. Any other message gets LP-6420's envelope here. What would exceed the peers' rates is
left to the backlog (`pacing.py`).

Source: LP-6420 §3.1, §4.2; G8, G34, G43, J7.
"""

import threading
from collections.abc import Callable, Container, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING

import trio

from luxrelay.bus import NamespaceId, SigningKey
from luxrelay.gossip import HeaderAnnouncement, topic_for_namespace
from luxrelay.gossip.announcements import header_envelope
from luxrelay.gossip.batch import Entry, fits, sign_batch, split
from luxrelay.node.core.commit.audience import Audience, Envelopes
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.mesh.gossip.global_topics import GlobalTopics

if TYPE_CHECKING:
    from luxrelay.node.net.driver import GossipDriver

_Item = tuple[str, bytes]
Spread = Callable[[Sequence[_Item]], list[int]]
"""Hands (topic, envelope) pairs to gossip; returns the number of peers that each went to."""


class MeshAnnouncer:
    """Signs stored messages as their source and sends them to gossip.

    ``passes`` says whether some rows of one namespace go now; it keeps those that do not.
    """

    def __init__(
        self,
        identity: SigningKey,
        spread: Spread,
        audience: Audience,
        globals_: GlobalTopics,
        *,
        network: str,
        inline_blob_max: int,
        passes: Callable[[Batch, Sequence[int]], bool] = lambda _batch, _rows: True,
    ) -> None:
        self._passes = passes
        self._identity = identity
        self._spread = spread
        self.audience = audience
        self._globals = globals_
        self._network = network
        self._inline_blob_max = inline_blob_max

    def sign(self, batch: Batch, now_ms: int) -> Envelopes:
        """Return the announcements of those stored messages that may be sent now."""
        topics = [rows for rows in self._by_topic(batch) if self._passes(batch, rows)]
        return self._envelopes(batch, topics, now_ms)

    def sign_delayed(self, batch: Batch, now_ms: int) -> list[_Item]:
        """Return the announcements of messages whose wait is over."""
        return self._envelopes(batch, self._by_topic(batch), now_ms).items

    def _envelopes(self, batch: Batch, topics: Sequence[list[int]], now_ms: int) -> Envelopes:
        runs = list(self._runs(batch, topics))
        signed = [self._signed(batch, rows, now_ms) for rows in runs]
        # Namespaces first: a peer that has got a header there is spared its global copy.
        items = [own for own, _ in signed] + [item for _, others in signed for item in others]
        return Envelopes(items, runs)

    def send(self, envelopes: Envelopes) -> dict[int, int]:
        """Return, by row, the number of peers of its namespace's topic that it went to, if any."""
        sent = zip(envelopes.rows, self._spread(envelopes.items), strict=False)
        return {row: peers for rows, peers in sent if peers for row in rows}

    def _by_topic(self, batch: Batch) -> list[list[int]]:
        by_parent: dict[NamespaceId, list[int]] = {}
        for row, parent in enumerate(batch.parents):
            by_parent.setdefault(parent, []).append(row)
        return [by_parent[each] for each in filter(self.audience.is_gossiped, by_parent)]

    def _runs(self, batch: Batch, topics: Sequence[list[int]]) -> Iterator[list[int]]:
        """Yield the rows that share an envelope; within a namespace they keep their order."""
        for rows in topics:
            for shares, run in groupby(rows, partial(self._shares, batch)):
                if shares:
                    yield from split(run, partial(_entry, batch))
                else:
                    yield from ([row] for row in run)

    def _shares(self, batch: Batch, row: int) -> bool:
        """Return True for a small message of which nothing remains to be fetched.

        Peers fetch a blob or sidecar from the source of its announcement, which must stay this
        relay on every hop.
        """
        header, entry = batch.headers[row], _entry(batch, row)
        inline = header.blob_len == len(entry[1]) <= self._inline_blob_max
        return inline and header.tfhe_sidecar is None and fits(entry)

    def _signed(self, batch: Batch, rows: Sequence[int], now_ms: int) -> tuple[_Item, list[_Item]]:
        """Return the envelope of some rows for their namespace, and those for the global topics."""
        parent, globals_ = batch.parents[rows[0]], self._globals
        topic = topic_for_namespace(self._network, parent)
        if len(rows) > 1:
            entries = [_entry(batch, row) for row in rows]
            data = sign_batch(topic, parent, entries, self._identity, now_ms)
            return (topic, data), globals_.batch_announcements(topic, parent, entries, now_ms)
        header, blob = batch.headers[rows[0]], batch.blobs[rows[0]] or b""
        signed = HeaderAnnouncement.signed(header.encode(), self._identity, now_ms, header.digest)
        envelope = header_envelope(
            topic, signed, blob if len(blob) <= self._inline_blob_max else b""
        )
        others = globals_.announcements(header, blob, envelope, now_ms=now_ms)
        return (topic, envelope.encode()), others


def _entry(batch: Batch, row: int) -> Entry:
    return batch.headers[row].encode(), batch.blobs[row] or b""


class LoopSpread:
    """A `Spread` to the gossip driver, from a worker thread or the loop; create it on that loop.

    Only the full queue of a ``listed`` peer makes it wait: any other peer could slow every client.
    """

    def __init__(self, driver: GossipDriver, listed: Container[bytes]) -> None:
        self._publish = partial(driver.publish, waits_for=listed)
        self._publish_now = partial(driver.publish_now, waits_for=listed)
        self._token = trio.lowlevel.current_trio_token()
        self._loop_thread = threading.get_ident()

    def __call__(self, items: Sequence[tuple[str, bytes]]) -> list[int]:
        """Return the number of peers that each item went to.

        Raises:
            trio.WouldBlock: called on the loop while gossip has to wait; nothing was sent.

        """
        if not items:
            return []
        if threading.get_ident() == self._loop_thread:
            if (sent := self._publish_now(items)) is None:
                raise trio.WouldBlock
            return sent
        try:
            # With a token the call runs outside the request's task, and survives its cancellation.
            sent = trio.from_thread.run_sync(self._publish_now, items, trio_token=self._token)
            return sent or trio.from_thread.run(self._publish, items, trio_token=self._token)
        except trio.RunFinishedError, trio.Cancelled:
            # The node is stopping: the messages are stored, and peers will ask for them.
            return [0] * len(items)
