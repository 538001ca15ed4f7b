"""The most recent block announcements, numbered in the order of their arrival.

Whether a block is what its proposer says is not known here; the announcement was signed by the
proposer and was recent, no more.

Source: LP-6420 §2.2, §3.3; decision G12.
"""

import threading
from collections import OrderedDict
from itertools import islice
from typing import Any, Final

from luxrelay.base.observers import Observers
from luxrelay.bus.model.blocks import RECENT_MAX, STATES, Block
from luxrelay.gossip import RelayMessage
from luxrelay.gossip.announcements import BlockAnnouncement
from luxrelay.gossip.topics import parse_topic
from luxrelay.node.net.addresses import peer_text

HEIGHTS_MAX: Final = 1024
"""Finalized heights whose hash is remembered; beyond it the one heard first is forgotten."""
_SHOWN: Final = 8


def block_of(message: RelayMessage) -> Block:
    """Return what a valid envelope of a block topic announces."""
    said = BlockAnnouncement.decode(message.payload)
    return Block(
        state=message.topic.rpartition("/")[2],
        height=said.height,
        hash=said.block_hash,
        proposer=peer_text(said.proposer),
        network=parse_topic(message.topic).network,
        timestamp_ms=said.timestamp_ms,
        signature=message.signature,
    )


class FinalizedHashes:
    """The first finalized hash of each recent height."""

    def __init__(self) -> None:
        self._hashes: OrderedDict[int, bytes] = OrderedDict()

    def conflicts(self, block: Block) -> bool:
        """Record a block; return True if it is a second finalized one of its height."""
        if block.state != "finalized":
            return False
        first = self._hashes.setdefault(block.height, block.hash)
        if len(self._hashes) > HEIGHTS_MAX:
            self._hashes.popitem(last=False)
        return first != block.hash


class RecentBlocks:
    """Takes announcements; any thread may call it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._heard_ms: OrderedDict[Block, int] = OrderedDict()
        self._count = 0
        self._finalized = FinalizedHashes()
        self._totals = dict.fromkeys((*STATES, "conflicts", "height"), 0)
        self.posted: Observers[()] = Observers()
        """Notified after each new announcement."""

    def post(self, block: Block, now_ms: int) -> None:
        """Add an announcement, unless it repeats one that is kept."""
        with self._lock:
            if block in self._heard_ms:
                return
            self._heard_ms[block] = now_ms
            if len(self._heard_ms) > RECENT_MAX:
                self._heard_ms.popitem(last=False)
            self._count += 1
            self._totals[block.state] += 1
            self._totals["conflicts"] += self._finalized.conflicts(block)
            if block.state == "finalized":
                self._totals["height"] = max(self._totals["height"], block.height)
        self.posted.notify()

    def after(self, number: int) -> tuple[list[Block], int]:
        """Return the blocks after the first ``number``, oldest first, and the last number."""
        with self._lock:
            return list(islice(reversed(self._heard_ms), self._count - number))[::-1], self._count

    def totals(self) -> dict[str, int]:
        """Return the counters, and the highest finalized height."""
        with self._lock:
            return dict(self._totals)

    def view(self) -> dict[str, Any]:
        """Return the state for the status page."""
        with self._lock:
            latest = [
                {
                    "finalized": block.state == "finalized",
                    "hash": block.hash.hex(),
                    "height": block.height,
                    "timestamp": block.timestamp_ms,
                    "heard": heard_ms,
                }
                for block, heard_ms in islice(reversed(self._heard_ms.items()), _SHOWN)
            ]
            return {**self._totals, "latest": latest[::-1]}
