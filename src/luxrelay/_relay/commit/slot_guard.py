"""Refuses a client's second message for a sequence number that its sender has already used.

Between relays the winner of a slot must not depend on the order of arrival, so there a sender's
second message may displace its first. A publishing client has not been promised anything yet, so
its second message is refused, and the receipt names the next free sequence.

The check and the write happen under a lock of the namespace, so that two concurrent publishes
cannot both be first. Namespaces share `STRIPES` locks, which are taken in ascending order.

Source: J11.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final, Protocol

from luxrelay.bus import (
    Code,
    ContentId,
    MsgHeader,
    NamespaceId,
    Verdict,
)
from luxrelay.bus.verdict import ignore
from luxrelay.store import NamespaceHead

STRIPES: Final = 64
"""Locks that all namespaces share."""
TAKEN: Final = ignore(Code.CONTENTION, "the sender has put another message into the slot")


class SlotStore(Protocol):
    """What the guard needs of a store."""

    def head(self, namespace_id: NamespaceId) -> NamespaceHead:
        """Return a namespace's head."""

    def slot_holders(self, namespace_id: NamespaceId, seq: int) -> Mapping[bytes, ContentId]:
        """Return the senders that compete for a slot, each with the content that is kept."""


class SlotGuard:
    """Refuses a sender's second message for a slot."""

    def __init__(self, store: SlotStore) -> None:
        self._store = store
        self._locks = [threading.Lock() for _ in range(STRIPES)]

    @contextmanager
    def guarded(
        self, headers: Sequence[MsgHeader], verdicts: Sequence[Verdict]
    ) -> Iterator[list[Verdict]]:
        """Yield the verdicts with second messages refused; write inside the context."""
        accepted = [i for i, verdict in enumerate(verdicts) if verdict.accepted]
        stripes = {hash(headers[i].namespace_id) % STRIPES for i in accepted}
        with ExitStack() as locks:
            for stripe in sorted(stripes):
                locks.enter_context(self._locks[stripe])
            yield self._without_rivals(headers, verdicts, accepted)

    def _without_rivals(
        self, headers: Sequence[MsgHeader], verdicts: Sequence[Verdict], accepted: Sequence[int]
    ) -> list[Verdict]:
        final = list(verdicts)
        slots: dict[tuple[NamespaceId, int], dict[bytes, ContentId]] = {}
        latest: dict[NamespaceId, int] = {}
        for index in accepted:
            header = headers[index]
            name = header.namespace_id
            if name not in latest:
                latest[name] = self._store.head(name).latest_seq
            slot = (name, header.seq)
            if slot not in slots:
                known = header.seq <= latest[name]
                slots[slot] = dict(self._store.slot_holders(name, header.seq)) if known else {}
            first = slots[slot].setdefault(header.sender_pub_key, header.content_id)
            if first != header.content_id:
                final[index] = TAKEN
        return final
