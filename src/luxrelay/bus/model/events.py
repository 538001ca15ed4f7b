"""The events that a subscription delivers beside messages, the same in relay and clients."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from luxrelay.base.parsing.text import hex_repr
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import Gap


@dataclass(frozen=True, slots=True)
class Live:
    """All stored messages have been delivered; what follows is new."""

    positions: Mapping[NamespaceId, int] = field(default_factory=dict)
    """The last delivered sequence of each namespace and lane, 4,096 of them at most."""
    not_carried: frozenset[NamespaceId] = frozenset()
    """Namespaces that the relay does not accept, so their messages may never arrive. The relay
    cannot tell such a namespace from a lane that has no messages yet."""

    __repr__ = hex_repr


@dataclass(frozen=True, slots=True)
class Dropped:
    """What the relay did not deliver because a limit was reached."""

    lanes: int
    """Lanes that are left out of the subscription; 0 from a relay that follows all of them."""
    late: int
    """Late messages that were not delivered."""
    blobs: int = 0
    """Messages that were delivered without their blobs and will not be resent with them."""


@dataclass(frozen=True, slots=True)
class Missed:
    """Messages may have been deleted unread, in lanes of which the relay knows no gap any more.

    A client raises it once, after it or its relay was away beyond the time to live. In a
    consortium, subscribers and workers also get it when a partner's messages may never arrive.
    """

    since_ms: int
    """When the subscriber was last up to date, or the loss begins; Unix milliseconds."""
    source: str = ""
    """The member whose messages may be lost, if the relay has named one."""
    _loss_id: str = field(default="", compare=False, repr=False)
    """Identifies the loss, as in `EarlierLoss`."""


@dataclass(frozen=True, slots=True)
class EarlierLoss:
    """A partner's loss from before a subscription; see `Missed`."""

    source: str
    since_ms: int
    at_ms: int
    """A subscriber that was last up to date before this may not have heard of it."""
    loss_id: str = ""
    """Stands for all known losses of the member, in 16 hex digits, so a repeat has the same."""


def unheard(losses: Iterable[EarlierLoss], complete_ms: int) -> list[Missed]:
    """Return an event for each member with losses since a subscriber was last up to date."""
    news = sorted((x for x in losses if 0 < complete_ms < x.at_ms), key=lambda x: -x.since_ms)
    return list({x.source: Missed(x.since_ms, x.source, x.loss_id) for x in news}.values())


@dataclass(frozen=True, slots=True)
class Withheld:
    """The subscriber's relay has not delivered messages that another listed relay has.

    The subscriber gets them from the other relay, and continues there. The first may be dishonest,
    or merely behind or badly connected; the event cannot tell which, and proves nothing to others.
    """

    relay: str
    """The address of the relay that has failed."""
    witness: str
    """The address of the relay that has shown the messages."""
    namespace_id: NamespaceId
    """Their lane."""
    first: int
    last: int
    """Inclusive; further messages and lanes may have been withheld too."""
    topic: str | None = None

    __repr__ = hex_repr


@dataclass(frozen=True, slots=True)
class Progress:
    """All that the relay had stored by ``complete_ms`` was sent; applications do not see it."""

    complete_ms: int
    """All that the relay had stored by this time was sent; Unix milliseconds by its clock."""
    horizon_ms: int
    """A lane whose newest message is dated up to here may be forgotten; 0 if none may."""


@dataclass(frozen=True, slots=True)
class Beyond:
    """The subscriber's position is above all that the relay has of a lane, or has unchanged.

    The position came from another relay, or this one lost its store. Sequences up to the position
    are not repeated, unless ``anew`` is set.
    """

    namespace_id: NamespaceId
    held: int
    """The relay's latest sequence; 0 if it has none."""
    position: int
    anew: bool = False
    """The sequences above ``held`` were signed again, and are delivered."""
    file: str = field(default="", compare=False)
    """Set by a `Subscriber`: its position file, if it has one."""

    __repr__ = hex_repr


@dataclass(frozen=True, slots=True)
class Refused:
    """A message that is not delivered, because its topic's owner does not admit the sender.

    In an ordered view it is one that the relay rejects; another may still take its sequence.
    """

    namespace_id: NamespaceId
    seq: int
    content_id: ContentId
    """32 bytes."""
    code: int
    """The verdict code."""
    reason: str
    topic: str | None = None
    """Set by a client with ``owners``."""
    sender: bytes = b""
    """The sender's address of 20 bytes, set by a client with ``owners``."""

    __repr__ = hex_repr


@dataclass(frozen=True, slots=True)
class Waiting:
    """Sequences that the relay lacks; the position does not move past them.

    An ordered view is blocked until they arrive. Any view also gets this for the end of a lane
    that only the relay's peers report, usually because it has expired there.
    """

    namespace_id: NamespaceId
    first: int
    last: int
    """Inclusive."""

    __repr__ = hex_repr


@dataclass(frozen=True, slots=True)
class Displaced:
    """A message that the subscriber may have received has lost its slot to another one.

    It is no longer part of the lane. The position does not move, and the event may be repeated
    after a reconnect.
    """

    namespace_id: NamespaceId
    seq: int
    content_id: ContentId
    """The content id of the displaced message."""
    digest: bytes
    """The digest of its header; ``GET /v1/displaced/{digest}`` returns it until it expires."""
    superseded_by: ContentId
    """The content id of the message that took its place."""

    __repr__ = hex_repr


Notice = Gap | Live | Dropped | Beyond | Refused | Waiting | Displaced
"""Any event but a message."""
