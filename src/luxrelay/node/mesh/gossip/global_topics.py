"""What a relay receives and sends on the global topics.

Block announcements and blob hints ("claims") are checked by their signature and time, counted, and
cached. Messages that clients publish here are also announced on the global topics.

Source: LP-6420 §2.2, §3; 20-08, 20-11, 20-12; decisions G10, G12, G28, J6.
"""

from collections.abc import Callable, Container, Sequence
from typing import Final

from luxrelay.bus import Code, MsgHeader, NamespaceId, SigningKey, Verdict
from luxrelay.bus import constants as c
from luxrelay.bus.verdict import ignore, reject
from luxrelay.errors import TopicError
from luxrelay.gossip import MessageType, PeerId, RelayMessage, Validate
from luxrelay.gossip.announcements import (
    PROVIDERS_MAX,
    BlobAvailabilityHint,
    BlockAnnouncement,
    for_headers_global,
    judge_block,
    judge_hint,
)
from luxrelay.gossip.batch import Entry, sign_batch
from luxrelay.gossip.envelope import CARRIED
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.gossip.topics import TopicKind, global_topic, parse_topic
from luxrelay.node.core.blocks.recent import RecentBlocks, block_of
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.mesh.blobs.hints import HintCache

CLAIMS: Final = frozenset({MessageType.BLOB_HINT, MessageType.BLOCK})
"""Types of which this module gives the verdict."""
OTHER_TOPIC: Final = reject(Code.WRONG_TOPIC, "envelope and transport name different topics")
_PROVIDERS_AT: Final = c.HASH_BYTES + 4
"""Where a hint says how many providers it names, as u16 (LP-6420 §3.2)."""
HINT_LIFE_MS: Final = 300_000
"""How long a hint of ours lasts, milliseconds; relays refuse more than ten minutes."""


def keys_of(message: RelayMessage) -> int:
    """Return how many keys its signature may have to be tried with before it is judged.

    Sixteen providers make a hint as expensive as sixteen messages, so a peer pays for as many.
    """
    if message.type is not MessageType.BLOB_HINT:
        return 1
    count = int.from_bytes(message.payload[_PROVIDERS_AT : _PROVIDERS_AT + 2])
    return min(max(count, 1), PROVIDERS_MAX)


class GlobalTopics:
    """What a node does on the four global topics; any thread may call it."""

    def __init__(
        self,
        *,
        network: str,
        identity: SigningKey,
        hosted: HostedNamespaces,
        announced: Container[str],
        needed: Callable[[str], bool],
        trusts: Callable[[bytes, bytes], bool],
        operators: Sequence[PeerId],
        hinted: Callable[[bytes, Sequence[bytes]], object],
    ) -> None:
        """Configure whose claims are accepted.

        Args:
            network: Name of the network.
            identity: Our key, by which our hints are signed.
            hosted: Whose headers are taken from ``headers/global``.
            announced: Topics on which we announce what is published here.
            needed: Whether a peer lacks on ``headers/global`` what goes to a namespace's topic.
            trusts: Whether a proposer's block announcement is taken from a peer.
            operators: Peer ids whose hints may name others.
            hinted: Called with the commitment and the providers of each accepted hint.

        """
        self.blocks = RecentBlocks()
        self.hints = HintCache()
        self.parent_of = hosted.parent_of
        self._identity = identity
        self._own_id = peer_id_of(identity.public_field[1:])
        self._headers_topic = global_topic(network, TopicKind.HEADERS_GLOBAL)
        self._hints_topic = global_topic(network, TopicKind.BLOBS_AVAILABLE)
        self._announces_headers = self._headers_topic in announced
        self._announces_blobs = self._hints_topic in announced
        self._needed = needed
        self._trusts = trusts
        self._operators = tuple(operators)
        self._hinted = hinted

    def claim(self, item: Validate, now_ms: int) -> Verdict | None:
        """Return the verdict on a hint or a block announcement; None on other types."""
        message = item.message
        if message.type not in CLAIMS:
            return None
        if message.topic != item.topic:
            return OTHER_TOPIC
        try:
            kind = parse_topic(message.topic).kind
        except TopicError as error:
            return reject(Code.WRONG_TOPIC, str(error))
        if message.type not in CARRIED[kind]:
            return reject(Code.WRONG_TOPIC, f"{kind} carries no {message.type.name}")
        if message.type is MessageType.BLOB_HINT:
            return self._hint(message, now_ms)
        return self._block(message, item.peer, now_ms)

    def _hint(self, message: RelayMessage, now_ms: int) -> Verdict:
        verdict = judge_hint(message, now_ms, operators=self._operators)
        if verdict.accepted:
            hint = BlobAvailabilityHint.decode(message.payload)
            self.hints.take(hint)
            self._hinted(hint.commitment, hint.providers)
        return verdict

    def _block(self, message: RelayMessage, peer: bytes, now_ms: int) -> Verdict:
        verdict = judge_block(message, now_ms)
        if not verdict.accepted:
            return verdict
        block = BlockAnnouncement.decode(message.payload)
        if not self._trusts(block.proposer, peer):
            return ignore(
                Code.POLICY_VIOLATION, "the proposer is no known validator; see block_proposers"
            )
        self.blocks.post(block_of(message), now_ms)
        return verdict

    def announcements(
        self,
        header: MsgHeader,
        blob: bytes | None,
        message: RelayMessage,
        *,
        now_ms: int,
    ) -> list[tuple[str, bytes]]:
        """Return what goes to the global topics when a message is published here.

        Args:
            header: Header of the stored message.
            blob: The message's payload.
            message: Its announcement on the namespace's topic, maybe with its blob.
            now_ms: Unix milliseconds.

        """
        found = []
        if self._announces_headers and self._needed(message.topic):
            copy = for_headers_global(message, parse_topic(message.topic))
            found.append((self._headers_topic, copy.encode()))
        inline = message.type is MessageType.HEADER_WITH_BLOB
        if blob and not inline:
            found += self.own_hint(header.blob_commitment, header.blob_len, now_ms)
        return found

    def batch_announcements(
        self, topic: str, parent: NamespaceId, entries: Sequence[Entry], now_ms: int
    ) -> list[tuple[str, bytes]]:
        """Return what goes to the global topics when a batch is published here on ``topic``."""
        if not (self._announces_headers and self._needed(topic)):
            return []
        name, headers = self._headers_topic, [(header, b"") for header, _ in entries]
        return [(name, sign_batch(name, parent, headers, self._identity, now_ms))]

    def own_hint(self, commitment: bytes, blob_len: int, now_ms: int) -> list[tuple[str, bytes]]:
        """Return our signed hint that we have a blob; nothing when we announce none."""
        if not self._announces_blobs or not 0 < blob_len <= c.MAX_BLOB_BYTES:
            return []
        hint = BlobAvailabilityHint(
            commitment=commitment,
            blob_len=blob_len,
            providers=(self._own_id,),
            expires_at_ms=now_ms + HINT_LIFE_MS,
        )
        message = RelayMessage(
            type=MessageType.BLOB_HINT, topic=self._hints_topic, payload=hint.encode()
        )
        return [(self._hints_topic, message.signed_by(self._identity).encode())]
