"""The newest receipts, and the peers that have echoed their messages since."""

import threading
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from luxrelay.bus import (
    Code,
    Digest,
    MessageId,
    VerdictKind,
)
from luxrelay.bus.verdict import Receipt
from luxrelay.node.store.messages import MessageTrace

RECEIPTS_KEPT: Final = 8_192
"""Receipts remembered; beyond it the oldest is forgotten."""
PEERS_KEPT: Final = 64
"""Peers counted for one message as having echoed it."""


class ReceiptCache:
    """The newest receipts by digest; any thread may call it."""

    def __init__(self, *, kept: int = RECEIPTS_KEPT, peers_kept: int = PEERS_KEPT) -> None:
        self._kept = kept
        self._peers_kept = peers_kept
        self._lock = threading.Lock()
        self._receipts: OrderedDict[bytes, Receipt] = OrderedDict()
        self._traces: dict[bytes, MessageTrace] = {}
        self._by_slot: dict[bytes, bytes] = {}
        self._shown: dict[bytes, set[bytes]] = {}

    def __len__(self) -> int:
        with self._lock:
            return len(self._receipts)

    def note(self, receipt: Receipt, trace: MessageTrace | None = None) -> Receipt:
        """Remember an accepted message; return the receipt as it stands.

        A message that is published again keeps what is known of it: to how many peers it went,
        and which have echoed it since.
        """
        with self._lock:
            before = self._receipts.get(receipt.digest)
            if before is None and not receipt.stored:
                return receipt
            if before is not None and before.peers_sent > receipt.peers_sent:
                receipt = replace(receipt, peers_sent=before.peers_sent)
            self._receipts[receipt.digest] = receipt
            if trace is not None:
                self._traces.setdefault(receipt.digest, trace)
            self._by_slot[receipt.message_id] = receipt.digest
            if len(self._receipts) > self._kept:
                digest, old = self._receipts.popitem(last=False)
                if self._by_slot.get(old.message_id) == digest:
                    del self._by_slot[old.message_id]
                self._shown.pop(digest, None)
                self._traces.pop(digest, None)
            return receipt if before is None else self._standing(receipt)

    def trace(self, digest: bytes) -> MessageTrace | None:
        """Return what finds a message in the store; None for one that is not remembered."""
        with self._lock:
            return self._traces.get(digest)

    def shown(self, peer: bytes, message_ids: Sequence[MessageId]) -> None:
        """Count that ``peer`` has announced or sent these messages to us."""
        with self._lock:
            for each in message_ids:
                digest = self._by_slot.get(each)
                if digest is not None:
                    peers = self._shown.setdefault(digest, set())
                    if len(peers) < self._peers_kept:
                        peers.add(peer)

    def receipts(self, digests: Sequence[bytes]) -> list[Receipt]:
        """Return what is known of messages, in order; *ignore* for one that is not remembered."""
        with self._lock:
            found = [(digest, self._receipts.get(digest)) for digest in digests]
            return [
                self._standing(receipt) if receipt is not None else unknown_receipt(Digest(digest))
                for digest, receipt in found
            ]

    def _standing(self, receipt: Receipt) -> Receipt:
        shown = self._shown.get(receipt.digest)
        return replace(receipt, seen_back=len(shown)) if shown else receipt


def unknown_receipt(digest: Digest) -> Receipt:
    """Return the receipt of a message that is not remembered."""
    return Receipt(
        verdict=VerdictKind.IGNORE,
        code=Code.OK,
        reason="this node does not remember the message",
        digest=digest,
    )
