"""`SenderContext`: what the lanes of one key and client have in common."""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from luxrelay.bus import FeePayer, MsgHeader, SigningKey
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.client.config import PublisherConfig
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.core.lanes.encryption import EncryptedTopics
from luxrelay.client.core.lanes.packing import BUSY_FROM, PAUSE_S
from luxrelay.client.core.lanes.room import QueueTotals
from luxrelay.client.core.ports import LaneRelay
from luxrelay.errors import ClientRefusedError

if TYPE_CHECKING:
    from luxrelay.client.state.recorder import Recorder

REPLICAS_WAIT_S: Final = 2.0
"""How long a relay first waits for replicas before it answers; it doubles with each shortfall."""
_OBSTACLES_MAX: Final = 16
_SIGNED_MAX: Final = 8192
_signed: Final[OrderedDict[bytes, object]] = OrderedDict()
"""The newest messages that lanes of this process have signed."""


def reserve(header: MsgHeader) -> bool:
    """Return whether no lane of this process has signed the same message.

    A receipt tells two equal messages apart only when no answer was lost, so they are avoided.
    """
    ours = object()
    if len(_signed) >= _SIGNED_MAX:
        _signed.popitem(last=False)
    return _signed.setdefault(header.content_id, ours) is ours  # one step, for any thread


def guards_sequences(replicas: int) -> bool:
    """Return whether to keep a record unasked and, without one, to wait for enough heads.

    With one replica an acknowledged message may be lost with its relay anyway.
    """
    return replicas > 1


@dataclass(slots=True, kw_only=True, eq=False)
class SenderContext:
    """A key, and how its messages are published."""

    key: SigningKey
    config: PublisherConfig
    recorder: Callable[[PublishBacklog], Recorder]
    """Returns what keeps the files of a lane."""
    key_is_new: bool = False
    """No relay has a message of it, apart from those of the lanes that are open."""
    fee: PrepaidPayer | FeePayer | None = None
    replicas: int | None = None
    """None for as many as the relay announces."""
    trusted_relays: Sequence[str] = ()
    kzg: bool = False
    packs_unasked: bool = False
    """Records are packed only while it is busy, and each counts against ``queue_max``."""
    encrypted: EncryptedTopics = field(default_factory=EncryptedTopics)
    policy_hash: bytes = b""
    """Signed in place of the one that the relay names, if not empty."""
    bound_network: str = ""
    """The network that signatures are bound to; if not empty, it overrules what the relay names."""

    queue: QueueTotals = field(default_factory=QueueTotals)
    """The queue totals of all the sender's lanes, which share the limits of ``config``."""
    sent_since_pause: int = 0
    progress_at: float = float("-inf")
    """When any lane last settled a message."""
    quotas_followed: bool = False
    lanes_were_new: bool = True
    """The lane that was looked up last was empty and had the default policy."""
    warned_of_unknown_end: bool = False
    """A lane has begun without enough heads; with many topics, one warning speaks for all."""
    slow_until: dict[int, float] = field(default_factory=dict)
    """Relays, by index, that gave no head in time, and until when new lanes do not ask them."""
    pack_obstacles: set[str] = field(default_factory=set)
    """The obstacles that were logged; with many topics, one warning speaks for all."""

    def report_obstacle(self, topic: str, obstacle: str) -> None:
        """Log, once, why a lane cannot pack its records."""
        if obstacle not in self.pack_obstacles and len(self.pack_obstacles) < _OBSTACLES_MAX:
            self.pack_obstacles.add(obstacle)
            words = "records of %s are not packed, so sending is many times slower: %s"
            LOG.warning(words, topic, obstacle)

    def note_sent(self, records: int, now: float) -> None:
        """Count records that are about to be queued."""
        if not self.queue.records and now - self.progress_at > PAUSE_S:
            self.sent_since_pause = 0
        self.sent_since_pause += records

    def is_busy(self) -> bool:
        """Return whether its lanes pack unasked, where their relay allows it."""
        return self.sent_since_pause >= BUSY_FROM

    def note_progress(self, now: float) -> None:
        """Note that a lane has settled a message."""
        self.progress_at = now

    def note_lane(self, *, is_new: bool) -> None:
        """Note what a lane's first review has found."""
        self.lanes_were_new = is_new

    def note_slow(self, relays: Iterable[int], *, until: float) -> None:
        """Have new lanes do without some relays' heads for a while."""
        self.slow_until |= dict.fromkeys(relays, until)

    def note_unknown_end(self) -> bool:
        """Note that a lane has begun without enough heads; return whether it is the first."""
        is_first = not self.warned_of_unknown_end
        self.warned_of_unknown_end = True
        return is_first

    async def follow_quotas(self, relay: LaneRelay) -> None:
        """Learn how much of its prepaid quotas the key has used."""
        if isinstance(fee := self.fee, PrepaidPayer):
            for quota in fee.quotas:
                with suppress(ClientRefusedError):  # the token may not read it
                    use = await relay.quota(quota.account)
                    fee.follow(quota.account, use.messages_used, use.bytes_used)
        self.quotas_followed = True

    def replicas_where(self, announced: int) -> int:
        """Return how many relays have to sync a message, given the relay's default."""
        if self.replicas is not None:
            return self.replicas
        return min(announced, len(self.trusted_relays) or announced)

    def signers_where(self, announced: int) -> int:
        """Return how many relays have to sign for a message; 0 if a relay's word is enough."""
        replicas = self.replicas_where(announced)
        return replicas if replicas > 1 or self.trusted_relays else 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PublisherStats:
    """Counts of a publisher's messages by outcome; the first five add up to the total."""

    stored: int = 0
    refused: int = 0
    unknown: int = 0
    """The response was lost, and no relay can say any more whether it was stored."""
    unanswered: int = 0
    """Sent and perhaps stored; a record keeps them for the next run."""
    queued: int = 0
    """Certainly not stored yet."""
    retries: int = 0
    """Requests that had to be repeated in whole or in part."""
    last_seq: int = 0
    """Highest sequence that is known to be stored in any topic used, earlier runs included."""

    def __str__(self) -> str:
        """Return the counts that are not zero, for people."""
        others = ("refused", "unknown", "unanswered", "queued")
        names = ("stored", *(name for name in others if getattr(self, name)))
        return ", ".join(f"{getattr(self, name):,} {name}" for name in names)
