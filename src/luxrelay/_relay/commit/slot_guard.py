"""Refuses a client's second message for a sequence number that its sender has already used.

Between relays the winner of a slot must not depend on the order of arrival, so there a sender's
second message may displace its first. A publishing client has not been promised anything yet, so
its second message is refused, and the receipt names the next free sequence.

The check and the write happen under a lock of the namespace, so that two concurrent publishes
cannot both be first. Namespaces share `STRIPES` locks, which are taken in ascending order.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from luxrelay.bus import (
    Code,
    ContentId,
    MsgHeader,
    NamespaceId,
    Verdict,
)
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.verdict import ignore

STRIPES: Final = 64
"""Locks that all namespaces share."""
TAKEN: Final = ignore(Code.CONTENTION, "the sender has put another message into the slot")


class SlotStore(Protocol):
    """What the guard needs of a store."""

    def _lane_end(self, lane: NamespaceId) -> tuple[int, tuple[int, int] | None]:
        """Return, second, sequence and timestamp of a lane's newest message."""

    def slot_holders(self, namespace_id: NamespaceId, seq: int) -> Mapping[bytes, ContentId]:
        """Return the senders that compete for a slot, each with the content that is kept."""


class SlotGuard:
    """Refuses a sender's second message for a slot."""

    def __init__(self, store: SlotStore) -> None:
        self._store = store
        self._locks = [threading.Lock() for _ in range(STRIPES)]

    def lock(
        self, headers: Sequence[MsgHeader], verdicts: Sequence[Verdict]
    ) -> list[threading.Lock]:
        """Lock the namespaces of the accepted headers; release the result after the write."""
        pairs = zip(headers, verdicts, strict=True)
        stripes = {hash(each.namespace_id) % STRIPES for each, verdict in pairs if verdict.accepted}
        locks = list(map(self._locks.__getitem__, sorted(stripes)))
        for lock in locks:
            lock.acquire()
        return locks

    def refuse_rivals(self, headers: Sequence[MsgHeader], verdicts: list[Verdict]) -> None:
        """Change the verdicts on second messages, with their namespaces locked."""
        slots: dict[tuple[NamespaceId, int], dict[bytes, ContentId]] = {}
        latest: dict[NamespaceId, int] = {}
        for row, header in enumerate(headers):
            if not verdicts[row].accepted:
                continue
            name, seq, content_id = header.namespace_id, header.seq, header.content_id
            if name not in latest:
                latest[name] = (self._store._lane_end(name)[1] or (0, 0))[0]  # noqa: SLF001
            if (name, seq) not in slots:
                known = not latest[name] < seq < MAX_U64
                slots[name, seq] = dict(self._store.slot_holders(name, seq)) if known else {}
            if slots[name, seq].setdefault(header.sender_pub_key, content_id) != content_id:
                verdicts[row] = TAKEN
