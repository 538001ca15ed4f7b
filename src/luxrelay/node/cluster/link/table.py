"""`LinkTable`: what other parts may know of the links; any thread may read it.

The links need ingest and gossip, and those ask about the links. So it is built before them all.
"""

import math
import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.link.backlog import PeerBacklog
from luxrelay.node.cluster.link.pack_consent import PackConsent
from luxrelay.node.cluster.link.selection import Share
from luxrelay.node.core.commit.batch import Commit, Origin
from luxrelay.node.core.feed import AwaitedPeers

_PART_S: Final = 60.0
"""How long a refill waits for the next part of a comparison under way. Nothing of a Noise message
can be read before its last byte, and its 64 KiB take this long at about 1 kB/s."""
BRINGING_S: Final = 10.0
"""A link that has stored no missed message for this long is not bringing any."""
RETURN_S: Final = 15.0
"""How long the link of a peer may take to open, once that has shown itself by another route."""
_SIGNS_APART_S: Final = 120.0
"""Messages that come closer together than this show one return, or no link would ever be late."""


class State(StrEnum):
    """How far a subscription at a peer has come."""

    AWAY = "away"
    COMPARING = "comparing"
    LIVE = "live"
    REFUSED = "refused"
    UNSUPPORTED = "unsupported"


@dataclass(slots=True)
class InboundLink:
    """The subscription at one peer; times are monotonic seconds."""

    state: State = State.AWAY
    linked: bool = False
    """Whether its stream is open, and the peer has sent its first frame."""
    epoch: int = 0
    """Counts its streams and comparisons."""
    compared: bool = False
    """Whether a comparison has ended since this relay's start."""
    working: bool = False
    """Whether a frame of that comparison is being stored or answered."""
    worked_at: float = -math.inf
    """When the last such frame was answered."""
    part_at: float = -math.inf
    """When a part of the next frame last came."""
    heard_at: float = -math.inf
    """When a whole frame last came."""
    lacking: int = 0
    """Messages that the last comparison found, and that could not be stored yet."""
    brought: int = 0
    """Messages that were stored long after their commit."""
    bringing_since: float = -math.inf
    brought_at: float = -math.inf
    missed_at: float = -math.inf
    """When a message from before the stream's opening last came."""
    returned_at: float = -math.inf
    """When the peer began to show itself by another route."""
    sign_at: float = -math.inf
    """When its messages last came by another route."""

    def is_returning(self, now: float) -> bool:
        """Return whether the peer is reachable, and has yet to send what this relay has missed."""
        if self.state is State.COMPARING and self.linked:
            return True
        # A link that has broken unnoticed still looks live.
        is_silent = self.heard_at < self.returned_at and now - self.returned_at < RETURN_S
        return is_silent and self.state not in {State.REFUSED, State.UNSUPPORTED}

    def is_advancing(self) -> bool:
        """Return whether the first comparison is under way, however slow the link is."""
        recent = time.monotonic() - max(self.worked_at, self.part_at) < _PART_S
        return self.working or (recent and self.state is State.COMPARING and not self.compared)

    def is_bringing(self) -> bool:
        """Return whether messages that this relay has missed are arriving."""
        return self.linked and time.monotonic() - self.brought_at < BRINGING_S

    def note_brought(self, count: int) -> None:
        """Count missed messages that were stored now; 0 when some are about to come."""
        if not self.is_bringing():
            self.bringing_since = time.monotonic()
        self.brought, self.brought_at = self.brought + count, time.monotonic()


class LinkTable:
    """Holds the state of the links to peers, for the relay's other parts to read.

    Only the links write it, apart from the signs that a peer has returned.
    """

    def __init__(self, listed: Collection[bytes], own: PeerId) -> None:
        self.inbound = {PeerId(each): InboundLink() for each in sorted(listed) if each != own}
        """The inbound link from each other relay of the cluster."""
        self.partners: dict[PeerId, InboundLink] = {}
        """Partners' links are kept apart, because no part may wait for a partner or rely on one;
        replaced whole."""
        self.backlogs: dict[PeerId, PeerBacklog] = {}
        """The backlog of each peer that has subscribed; replaced whole, so that readers need no
        lock."""
        self.consents: dict[PeerId, PackConsent] = {}
        """What each partner has last said of packs, also while it is away; replaced whole."""

    def note_consent(self, peer: PeerId, consent: PackConsent) -> None:
        """Record a partner's consent, and forget that of relays which have left the roster."""
        kept = {k: v for k, v in self.consents.items() if k in self.partners}
        self.consents = kept | {peer: consent}

    def link(self, peer: bytes) -> InboundLink:
        """Return the subscription at any peer."""
        return self.inbound.get(PeerId(peer)) or self.partners.get(PeerId(peer)) or InboundLink()

    def epoch(self, peer: bytes) -> int:
        """Return 0 unless a peer's commits arrive; it grows whenever some may have been missed."""
        link = self.link(peer)
        return link.epoch if link.linked else 0

    def receivers(self, topic: NamespaceId, name: str) -> int:
        """Return how many peers get a topic's messages by their links now."""
        count = 0
        for each in self.backlogs.values():
            if each.attached and each.selection.share(topic, name) is Share.WHOLE:
                count += 1
        return count

    def expects(self, by_pattern: bool) -> bool:
        """Return whether a link may yet fill the gaps of a topic; no catch-up fills a pattern's."""
        links = self.inbound.values()
        if any(x.linked and (x.state is State.COMPARING or x.is_bringing()) for x in links):
            return True
        return by_pattern and any(x.state in {State.AWAY, State.COMPARING} for x in links)

    def awaited_peers(self) -> AwaitedPeers:
        """Return the peers that may yet bring what this relay has missed.

        A live peer may have been on this side of a partition, so those that return still count.
        Those that stay away do not, or a dead relay would delay a healthy cluster.
        """
        now, links = time.monotonic(), self.inbound
        returning = {peer for peer, link in links.items() if link.is_returning(now)}
        live = frozenset(peer for peer, link in links.items() if link.state is State.LIVE)
        awaited = (State.COMPARING,) if live else (State.COMPARING, State.AWAY)
        opened = [links[peer] for peer in returning if links[peer].state is State.COMPARING]
        return AwaitedPeers(
            frozenset(returning | {peer for peer, x in links.items() if x.state in awaited}),
            has_live_link=bool(live),
            is_returning=bool(returning),
            is_comparing=any(now - max(x.heard_at, x.part_at) < BRINGING_S for x in opened),
            is_bringing=any(now - x.missed_at < BRINGING_S for x in opened),
            live=live - returning,
            is_behind=any(each.is_bringing() for each in links.values()),
        )

    def note_linked_elsewhere(self, peers: Iterable[bytes]) -> None:
        """Record that a peer has begun to get the commits of some relays, and to pass them on."""
        for link in filter(None, (self.inbound.get(PeerId(each)) for each in peers)):
            link.returned_at = time.monotonic()

    def note_messages_of(self, peers: Iterable[bytes]) -> None:
        """Record that messages of some relays come by gossip or a catch-up; any thread."""
        now = time.monotonic()
        for link in filter(None, (self.inbound.get(PeerId(each)) for each in peers)):
            if link.state is State.AWAY:
                if link.sign_at < max(link.heard_at, now - _SIGNS_APART_S):
                    link.returned_at = now
                link.sign_at = now

    def committed(self, commit: Commit) -> None:
        """Call `note_messages_of` for gossip; it must precede the feed's notices."""
        if commit.origin is Origin.GOSSIP:
            self.note_messages_of(set(commit.batch.sources))

    def is_bringing(self) -> bool:
        """Return whether any link brings missed messages, which nothing else should fetch too."""
        return any(each.is_bringing() for each in self.inbound.values())

    def is_refilling(self) -> bool:
        """Return whether any link brings messages from before this relay's start.

        Once a peer has sent all that it had, its late messages are new traffic. A busy peer has
        some all the time, so a refill that waited for a pause in them would never end.
        """
        return any(x.is_bringing() and (x.lacking or not x.compared) for x in self.inbound.values())

    def brought(self) -> int:
        """Return how many missed messages the links have brought."""
        return sum(each.brought for each in self.inbound.values())
