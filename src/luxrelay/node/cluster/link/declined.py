"""`Declined`: what partners have sent that this relay does not take, and what they left out.

The firms then differ in a shared topic, so both operators must know. These are warnings only,
because a partner must not be able to make a relay unhealthy.
"""

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from luxrelay.base.parsing.text import clean
from luxrelay.bus import Code, ContentId, NamespaceId, topic_namespace
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.topics.policy_store import PolicyStore

MEMBER_TOPICS_MAX: Final = 16
MEMBER_PACKS_MAX: Final = 64
"""The newest packs of a member whose omitted records are reported."""
REPORTED_S: Final = 30.0
"""How long a refusal is reported if the partner sends the message again every few seconds."""
FINAL_REPORTED_S: Final = 3600.0
"""How long a refusal is reported if the partner sends the message again only after a restart of
either relay."""


class RefusalCause(StrEnum):
    """Why a message is refused. A partner learns only this: details may be about private topics."""

    POLICY = "policy"
    FEE = "fee"
    SIGNATURE = "signature"
    UNSUPPORTED = "unsupported"
    TOO_OLD = "too-old"
    CLOCK = "clock"
    PAYLOAD = "payload"
    ERASED = "erased"
    """Only relays of 0.9.0 give this cause."""
    FULL = "full"
    DISK = "disk"
    OTHER = "other"


CAUSES: Final[Mapping[Code, RefusalCause | None]] = {
    **dict.fromkeys((Code.OK, Code.DUPLICATE, Code.CONTENTION, Code.ERASED)),
    Code.POLICY_VIOLATION: RefusalCause.POLICY,
    Code.UNCHECKABLE: RefusalCause.POLICY,
    Code.FEE_TOO_LOW: RefusalCause.FEE,
    Code.INVALID_SIGNATURE: RefusalCause.SIGNATURE,
    Code.UNSUPPORTED_COMMITMENT: RefusalCause.UNSUPPORTED,
    Code.UNSUPPORTED_SCHEME: RefusalCause.UNSUPPORTED,
    Code.SIDECAR_INVALID: RefusalCause.UNSUPPORTED,
    Code.EXPIRED: RefusalCause.TOO_OLD,
    Code.TIMESTAMP_INVALID: RefusalCause.CLOCK,
    Code.STORE_FULL: RefusalCause.FULL,
    Code.LOCAL_FAULT: RefusalCause.DISK,
}
"""None where the relay has the message, or must not have it; any further code is ``OTHER``."""

ADVICE: Final = {
    RefusalCause.POLICY: (
        "the topic's policy does not allow them",
        (
            "give both firms the topic's policy; for what was published without it, or by a "
            "removed writer, ask its owner to run `luxrelay policy close` with the sender's relay"
        ),
    ),
    RefusalCause.FEE: ("their fee is not accepted", "give both firms the same fees and issuers"),
    RefusalCause.SIGNATURE: (
        "their signatures do not verify",
        "give all firms the same node.signing and node.network",
    ),
    RefusalCause.UNSUPPORTED: (
        "their signature scheme, commitment or sidecar is not supported",
        "install the same extras at both firms, and give them the same node.unsigned_sidecars",
    ),
    RefusalCause.TOO_OLD: (
        "they are older than the receiver's time to live",
        "raise the topic's ttl_ms at the receiver; they come if the sender still has them",
    ),
    RefusalCause.CLOCK: (
        "they are dated in the receiver's future",
        "check the clocks of both firms",
    ),
    RefusalCause.PAYLOAD: (
        "their payloads are too large or too old for the receiver, which keeps only the headers",
        "raise store.blob_bytes_max, blob_cache_bytes or blob_ttl_ms at the receiver",
    ),
    RefusalCause.ERASED: (
        "they are the rest of a pack, in which only the sending firm has erased records",
        "upgrade the receiver; the rest comes then",
    ),
    RefusalCause.FULL: (
        "the receiver has no room for them in its quota or store",
        "at the receiver, raise the topic's quota_bytes or store.lanes_max, or run its workers",
    ),
    RefusalCause.DISK: ("the receiver cannot write to its disk", "see the receiver's health page"),
    RefusalCause.OTHER: (
        "they are not valid at the receiver",
        "compare the releases of both relays",
    ),
}
"""The words and the remedy for each cause; they are the same at both firms."""

_GIVE_POLICY: Final = (
    "if you trust its owner, get the file from that member and give it to this relay: as the "
    "policy_file of a [[namespace]], or with `luxrelay namespace follow --policy-file`"
)

_AGREE_ON_ERASURE: Final = (
    "ask that member whether it has erased them, and if so erase them here too, with `luxrelay "
    "erase --allow-unmatched --message ID`; until then they come from any peer that has them. In "
    "a topic with a table, also ask for their record keys and erase those, or older values stay"
)


class OmittedRecords(NamedTuple):
    """The records that a member has left out of a pack, and that no erasure order here names."""

    topic: str
    records: int
    ids: Sequence[str]
    """The first of them."""
    is_open: Callable[[], bool]
    """Returns False once they have come, or are erased here too."""


class LinkRefusal(NamedTuple):
    """A message that a peer has sent or offered, and that this relay has not stored whole."""

    topic: NamespaceId
    timestamp: int
    cause: RefusalCause
    again: bool = False
    """Whether the peer keeps trying. If not, only its next comparison brings the message."""
    detail: str = ""
    certain: bool = True
    """False if the relay may have had the message, and deleted it since."""


class Declined:
    """Records what this relay has declined from partners, and what they have left out.

    It is thread-safe; ``clock`` gives monotonic seconds.
    """

    def __init__(self, policies: PolicyStore, clock: Callable[[], float] = time.monotonic) -> None:
        self._policies, self._clock = policies, clock
        self._topics: dict[str, list[str]] = {}
        self._refusals: dict[tuple[str, RefusalCause, bool], tuple[str, str, float]] = {}
        """The last topic and detail, and until when they are reported."""
        self._omitted: dict[str, dict[ContentId, tuple[OmittedRecords, float]]] = {}
        self._lock = threading.Lock()

    def policy(self, member: str, name: str) -> None:
        """Note a topic that a member has a signed policy for, and this relay none."""
        with self._lock:
            if name not in (names := self._lacking(member)):
                self._topics[member] = [*names, name][-MEMBER_TOPICS_MAX:]

    def message(self, member: str, name: str, refusal: LinkRefusal) -> None:
        """Note a message of a member that was not taken."""
        until = self._clock() + (REPORTED_S if refusal.again else FINAL_REPORTED_S)
        with self._lock:
            self._refusals[member, refusal.cause, refusal.again] = name, refusal.detail, until

    def forget(self, member: str) -> None:
        """Drop what a member has sent; it does so again on its next stream."""
        with self._lock:
            self._topics.pop(member, None)
            self._omitted.pop(member, None)
            self._refusals = {k: v for k, v in self._refusals.items() if k[0] != member}

    def omitted(self, member: str, pack_id: ContentId, records: OmittedRecords) -> None:
        """Note a pack of which a member has sent only a part."""
        until = self._clock() + FINAL_REPORTED_S
        with self._lock:
            packs = self._omitted.get(member, {}) | {pack_id: (records, until)}
            self._omitted[member] = dict(list(packs.items())[-MEMBER_PACKS_MAX:])

    def causes(self, member: str) -> dict[RefusalCause, str]:
        """Return why a member's messages are refused, each cause with the last topic."""
        return {cause: name for (of, cause), (name, _) in self._current().items() if of == member}

    def _current(self) -> dict[tuple[str, RefusalCause], tuple[str, str]]:
        now, rows = self._clock(), sorted(self._refusals.copy().items())
        return {key[:2]: (name, detail) for key, (name, detail, until) in rows if now < until}

    def _lacking(self, member: str) -> list[str]:
        chains = self._policies.chains
        return [x for x in self._topics.get(member, ()) if topic_namespace(x) not in chains]

    def _omissions(self) -> Iterator[Problem]:
        now = self._clock()
        for member, packs in self._omitted.copy().items():
            if found := [each for each, until in packs.values() if now < until and each.is_open()]:
                text = (
                    f"the member {member} has sent packs without {sum(x.records for x in found):,} "
                    f"of their records, such as {', '.join(found[0].ids)} in "
                    f"{clean(found[0].topic, 200)}"
                )
                yield Problem("member-erased", text, _AGREE_ON_ERASURE, failing=False)

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each member and cause."""
        for member in self._topics.copy():
            if names := self._lacking(member):
                more = f" and {len(names) - 1} more" if len(names) > 1 else ""
                text = (
                    f"the member {member} has a signed policy for {clean(names[0], 200)}{more}, "
                    "which this relay lacks, so it refuses the messages under that policy"
                )
                yield Problem("policy", text, _GIVE_POLICY, failing=False)
        yield from self._omissions()
        for (member, cause), (name, detail) in self._current().items():
            if not (cause is RefusalCause.POLICY and name in self._lacking(member)):
                words, remedy = ADVICE[cause]
                text = (
                    f"the member {member} has messages of {clean(name, 200)} that this relay does "
                    f"not admit: {clean(detail, 300) or words}"
                )
                yield Problem("declined", text, remedy, failing=False)
