"""The calls of `Relay` on the two block topics.

Subscribers read `RecentBlocks` from their own position, so there is no queue for each, and a slow
one delays nobody.

Source: LP-6420 §1.1, §2.2, §3.3; decision G12.
"""

import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path

import trio

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.blocks import STATES, Block
from luxrelay.errors import GatewayError
from luxrelay.gossip import MessageType, RelayMessage
from luxrelay.gossip.announcements import BlockAnnouncement
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.gossip.topics import TopicKind, global_topic
from luxrelay.node.core.access.auth import Caller, Scope, authorize
from luxrelay.node.core.blocks.finalized_file import record_finalized
from luxrelay.node.core.blocks.recent import RecentBlocks, block_of
from luxrelay.node.core.wakeup import LoopWakeup


class BlockCalls:
    """Announces and follows blocks. Create it and call it on the loop.

    Args:
        recent: What gossip has accepted.
        identity: Signs announcements.
        network: The network's name.
        validator: Whether this relay has the role of a validator.
        proposers: The peer ids whose announcements it accepts; empty for all.
        followed: The global topics that it subscribes to.
        publish: Hands (topic, envelope) pairs to gossip; returns the peers that each went to.
        clock_ms: Unix milliseconds.
        finalized: The file of what this relay has announced as finalized.

    """

    def __init__(
        self,
        recent: RecentBlocks,
        identity: SigningKey,
        *,
        network: str,
        validator: bool,
        proposers: Collection[bytes],
        followed: Collection[str],
        publish: Callable[[Sequence[tuple[str, bytes]]], Awaitable[list[int]]],
        clock_ms: Callable[[], int],
        finalized: Path,
    ) -> None:
        self._recent = recent
        self._identity = identity
        self._own_id = peer_id_of(identity.public_field[1:])
        self._topics = {x: global_topic(network, TopicKind(f"blocks/{x}")) for x in STATES}
        self._may_announce = validator and (not proposers or self._own_id in proposers)
        self._followed = followed
        self._publish = publish
        self._clock_ms = clock_ms
        # Apart from what peers announce, or any of them could keep us from announcing a height.
        self._finalized, self._finalizing = finalized, trio.Lock()

    async def announce(self, state: object, height: object, block_hash: bytes) -> tuple[Block, int]:
        """Sign and gossip an admin's announcement; return it, and how many peers it went to.

        Raises:
            GatewayError: an argument is invalid, this relay is not a validator, or it has announced
                another finalized block of that height.

        """
        if not isinstance(state, str) or state not in STATES:
            raise GatewayError("expected proposed or finalized", where="state")
        if type(height) is not int or not 0 <= height <= MAX_U64:
            raise GatewayError(f"expected a whole number from 0 to {MAX_U64}", where="height")
        if not self._may_announce:
            raise GatewayError(
                "this relay may not announce blocks",
                hint='it needs gossip.role = "validator", and its own peer id in '
                "gossip.block_proposers if that is set",
                code="gateway.refused",
            )
        now_ms, topic = self._clock_ms(), self._topics[state]
        payload = BlockAnnouncement(
            block_hash=block_hash, height=height, proposer=self._own_id, timestamp_ms=now_ms
        ).encode()
        message = RelayMessage(type=MessageType.BLOCK, topic=topic, payload=payload)
        message = message.signed_by(self._identity)
        block = block_of(message)
        if state == "finalized":
            async with self._finalizing:
                await trio.to_thread.run_sync(record_finalized, self._finalized, height, block_hash)
        self._recent.post(block, now_ms)
        (peers,) = await self._publish([(topic, message.encode())])
        return block, peers

    def require(self, caller: Caller, states: Collection[str]) -> None:
        """Check that a caller may read the blocks of these states here.

        Raises:
            GatewayError: its token does not allow their topics, or this relay does not follow them.

        """
        names = [self._topics[state] for state in states]
        if caller.topics is not None:
            caller = replace(caller, topics=caller.topics.for_request(names))
        authorize(caller, Scope.READ, topics=map(topic_namespace, names))
        for state in states:
            if self._topics[state] not in self._followed:
                raise GatewayError(
                    f"this relay does not follow {state} blocks",
                    where="state",
                    hint=f'ask a validator, or add "blocks/{state}" to gossip.global_topics',
                    code="gateway.absent",
                )

    def recent(self) -> tuple[list[Block], int]:
        """Return the announcements that are kept, and the position after them."""
        return self._recent.after(0)

    async def after(self, position: int) -> tuple[list[Block], int]:
        """Wait for announcements after a position; return them and the new position.

        Raises:
            GatewayError: some of them are no longer kept (``gateway.slow``).

        """
        posted = LoopWakeup()
        with self._recent.posted.subscribed(posted.tell):
            while True:
                blocks, reached = self._recent.after(position)
                if missed := reached - position - len(blocks):
                    raise GatewayError(f"{missed} announcements were missed", code="gateway.slow")
                if blocks:
                    return blocks, reached
                await posted.wait(math.inf)
