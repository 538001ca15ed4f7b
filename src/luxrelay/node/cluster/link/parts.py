"""What both ends of a link work with, and what they count."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.base.metrics import counter, gauge
from luxrelay.bus import MessageId, NamespaceId
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.link.declined import Declined
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.selection import Selection, Share
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.receipt_requests import ReceiptDigests, Signed
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.resolved.service import ResolvedTime
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.core.topics.policy_store import PolicyStore
from luxrelay.node.store import RelayStore


@dataclass(slots=True, kw_only=True)
class StreamMetrics:
    """The traffic of the links with all peers."""

    links: int = gauge("luxrelay_links", "Configured peers whose commits arrive by a link.")
    frames: int = counter(
        "luxrelay_topic_stream_frames", "Frames sent on the links, without marks; none when idle."
    )
    commits: int = counter("luxrelay_link_commits", "Of those frames, the ones with a commit.")
    marks: int = counter("luxrelay_link_marks", "Marks sent: one a second on each link.")
    hops: int = counter(
        "luxrelay_link_writes", "Writes of commits that links have brought; several may share one."
    )
    sent: int = counter(
        "luxrelay_topic_stream_messages",
        "Messages on the links: sent, received, and of those stored as new.",
        series=("what", "sent"),
    )
    received: int = counter("luxrelay_topic_stream_messages", series=("what", "received"))
    stored: int = counter("luxrelay_topic_stream_messages", series=("what", "stored"))
    comparisons: int = counter(
        "luxrelay_topic_stream_comparisons",
        "Comparisons of the store with a peer's: after either has started, and after the peer fell "
        "far behind.",
    )
    resumed: int = counter("luxrelay_link_resumed", "Links that went on after a break.")
    backlog: int = gauge(
        "luxrelay_topic_stream_backlog", "Messages that wait to be sent or offered to peers."
    )


class OwnSelection:
    """What this relay wants of its peers; any thread may read it.

    Args:
        hosted: What it carries.
        headers_only: Topics whose payloads it fetches only for readers.
        others_whole: Whether an open relay wants the payloads of topics that it does not follow.
        fetches: Whether it fetches and serves payloads on blob streams.

    """

    def __init__(
        self,
        hosted: HostedNamespaces,
        headers_only: frozenset[NamespaceId],
        *,
        others_whole: bool,
        fetches: bool,
    ) -> None:
        self._hosted = hosted
        others = Share.WHOLE if others_whole else Share.HEADERS
        others = others if hosted.everything else Share.NOTHING
        self.current = Selection(headers=headers_only, others=others, fetches=fetches)
        self._update_patterns()
        hosted.patterns_changed.subscribe(self._update_patterns)
        if others is not Share.WHOLE:
            self._update()
            hosted.changed.subscribe(lambda *_: self._update())

    def _update_patterns(self) -> None:
        self.current = replace(self.current, patterns=tuple(x.text for x in self._hosted.patterns))

    def _update(self) -> None:
        whole = frozenset(each.namespace_id for each in self._hosted.entries())
        self.current = replace(self.current, whole=whole)


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamParts:
    """The parts of a relay that a link reads and writes."""

    store: RelayStore
    names: TopicDirectory
    hosted: HostedNamespaces
    policies: PolicyStore
    ingest: Ingest
    own: OwnSelection
    membership: PeerMembership
    meter: PeerMeter
    declined: Declined
    resolved: ResolvedTime
    clock_ms: Callable[[], int]
    sign: Callable[[ReceiptDigests], Signed]
    arrived: Callable[[Batch], None]
    """Called with the fresh messages that a link has stored, in the thread that wrote them."""
    shown: Callable[[bytes, Sequence[MessageId]], None]
    """Called with a peer and the messages that it has answered for."""
    take_losses: Callable[[Sequence[DisplacedLoss]], None]
    exchange_policies: Callable[[PeerId], Awaitable[None]]
    takes_new_packs: bool = False
    """Whether the operator has allowed the newest format of packs."""
    metrics: StreamMetrics = field(default_factory=StreamMetrics)

    def peer(self, peer: PeerId) -> LinkPeer | None:
        """Return what a peer is now; None if it may have no link."""
        if (member := self.membership.partners.get(peer)) is not None:
            return LinkPeer(peer, member.name, self.meter)
        return LinkPeer(peer) if peer in self.membership.cluster else None

    def selection_of(self, peer: LinkPeer, fields: Sequence[bytes]) -> Selection:
        """Return a peer's selection as this relay serves it; raises `LuxRelayError`."""
        asked = peer.measured(partial(Selection.decode, fields))
        if not peer.member:
            return asked if self.own.current.fetches else replace(asked, fetches=False)
        # Blob streams name no topic, so partners have none and get every payload in a frame.
        within = partial(self.membership.may_have, peer.id)
        return peer.measured(partial(replace, asked, fetches=False, within=within))
