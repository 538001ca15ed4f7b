"""`OwnerCheck`: applies the owners' policies to the messages of one reader.

The reader awaits `settle` for a message that `is_unsettled`, and then takes it only if it `counts`.
Before a refusal all relays are asked again, since the sender may just have been added. One round
serves all messages that had arrived when it began. It also serves, for a moment, those that could
not be the first of a new version: they name a policy that is known, or that their sender was
refused with. So a flood costs about a round a second, and leaves the stream most of its time.
A refusal also waits for a relay that has not answered, as long as the `PolicyWatch` awaits it.
Ciphertext is never refused for want of a policy: the reader would pass it for good, or make a dead
letter of it, only because relays hide that policy. `settle` raises `DecryptionError` instead.
"""

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from luxrelay.bus import Code, NamespaceId, lane
from luxrelay.bus.crypto.kzg_blob import unverifiable
from luxrelay.bus.encryption.records import OVERHEAD_BYTES
from luxrelay.bus.model.events import Refused
from luxrelay.bus.policy import default_policy_hash
from luxrelay.client.core.message import MessageSource, content_of
from luxrelay.client.core.owners.watch import PolicyWatch, SavedPolicies
from luxrelay.client.core.relay_choice import FAULTS, may_retry
from luxrelay.client.values import Event, Message
from luxrelay.errors import ClientUnreachableError, DecryptionError, PolicyError

if TYPE_CHECKING:
    from luxrelay.client.core.client import ClientCore
    from luxrelay.client.core.ports import ReadRelay

REMEMBERED_MAX: Final = 4096
"""Refused senders, and their lanes. Forgetting one costs a round, or the report of a gap."""
ABSENT_RELAY: Final = "a listed relay has not answered for the owner's policy"
_QUIET_S: Final = 1.0
_RETRY_PERIODS: Final = 0.2


def _remember[Key, Value](table: OrderedDict[Key, Value], key: Key, value: Value) -> None:
    table[key] = value
    table.move_to_end(key)
    if len(table) > REMEMBERED_MAX:
        table.popitem(last=False)


def _lacks_policy(watch: PolicyWatch, message: Message) -> bool:
    """Return whether a message may be encrypted, and is refused only for want of a policy."""
    header = message.header
    if watch.policy.newest is not None or watch.policy.counts(header):
        return False
    if header.policy_hash == default_policy_hash(message.parent):  # there the marker means nothing
        return False
    if message.payload is None and not message.excerpt:
        # A relay that hides the policy can hold back the payload too.
        return header.blob_len >= OVERHEAD_BYTES and not unverifiable(header)
    return MessageSource(header, content_of(message), watch.name, "").has_marker


class OwnerCheck:
    """Checks a reader's messages against the policies of their topics' owners.

    The messages must be verified, with a proven parent. Those of a topic without a watch all pass.

    Args:
        core: Has the watches.
        waits: Whether `settle` outlasts an outage, of all relays or of one.
    """

    def __init__(self, core: ClientCore[ReadRelay], *, waits: bool = True) -> None:
        self._core, self._runtime, self._waits = core, core.runtime, waits
        self._watches: Mapping[NamespaceId, PolicyWatch] = core.owners
        self._quiet_until: dict[NamespaceId, float] = {}
        self._asked: OrderedDict[tuple[bytes, bytes, bytes], None] = OrderedDict()
        """The topics, senders and policy hashes of messages that were refused after a round."""
        self._lanes: OrderedDict[NamespaceId, tuple[PolicyWatch, bytes] | None] = OrderedDict()
        """The lanes of senders that are not admitted; None if the owner lists a message."""
        self._saved: SavedPolicies | None = None
        self._save: Callable[[], Awaitable[None]]

    def resume(self, saved: SavedPolicies, save: Callable[[], Awaitable[None]]) -> None:
        """Begin with saved versions; a later one is put there, and saved before it is used."""
        self._saved, self._save = saved, save
        for topic, (owner, version) in saved.items():
            if (watch := self._watches.get(topic)) is not None and watch.policy.named == owner:
                watch.resume(version)

    async def open(self, topics: Iterable[NamespaceId]) -> None:
        """Raise what keeps the policies of some topics from being applied."""
        former = {
            topic: owner
            for topic, (owner, _) in (self._saved or {}).items()
            if topic in self._watches and owner != self._watches[topic].policy.named
        }
        for watch in filter(None, map(self._watches.get, [*topics, *former])):
            await self._core.first(partial(self._refresh, watch, -math.inf))
            policy = watch.policy
            if policy.topic in former and policy.newest is None and watch.other_owner:
                raise PolicyError(
                    f"the position was saved with the owner {former[policy.topic].hex()}, "
                    f"and no relay serves a policy of {policy.named.hex()}",
                    where=watch.name,
                    hint="correct the address, or have the new owner publish a version",
                )

    def is_unsettled(self, message: Message, since: float) -> bool:
        """Return whether `settle` has to come first, for a message that had arrived by a time."""
        if (watch := self._watches.get(message.parent)) is None:
            return False
        if not watch.is_fresh() or watch.policy.obstacle or self._is_unsaved(watch):
            return True
        if watch.policy.needed_node(message.header) or _lacks_policy(watch, message):
            return True
        return bool(self._awaited(watch, message)) or self._is_doubtful(watch, message, since)

    async def settle(self, messages: Sequence[Message], since: float) -> None:
        """Learn all that the verdicts on some messages need."""
        policies = [each.policy for each in self._watches.values()]
        await self._settle_each(messages, since)
        # A key may have been retired while a later message waited.
        if len(messages) > 1 and policies != [each.policy for each in self._watches.values()]:
            await self._settle_each(messages, since)

    async def _settle_each(self, messages: Sequence[Message], since: float) -> None:
        for message in messages:
            failures = 0
            while self.is_unsettled(message, since):
                try:
                    await self._ask(self._watches[message.parent], message, since)
                except FAULTS as fault:
                    if not (self._waits and may_retry(fault, known=True)):
                        raise
                    self._core.report_outage(fault)
                    failures += 1
                    await self._runtime.sleep(self._core.pause_s(failures))

    async def _ask(self, watch: PolicyWatch, message: Message, since: float) -> None:
        if node := watch.policy.needed_node(message.header):
            await watch.fetch(node)
            return
        if place := self._awaited(watch, message):
            if watch.began_at >= since:
                what = "a refusal waits for a relay that has not answered for the owner's policy"
                self._core.report_outage(ClientUnreachableError(what, where=place))
                await self._runtime.sleep(_RETRY_PERIODS * self._core.failover_s)
            since = self._runtime.now()
        elif _lacks_policy(watch, message):
            await self._refresh(watch, since)
            if _lacks_policy(watch, message) and not self._awaited(watch, message):
                raise DecryptionError.of("unknown_key", watch.name)
        began = self._runtime.now()
        is_doubtful = bool(place) or self._is_doubtful(watch, message, since)
        await self._refresh(watch, since if is_doubtful else -math.inf)
        if is_doubtful:  # a slow relay gets at most half of the stream's time
            now = self._runtime.now()
            self._quiet_until[message.parent] = now + max(_QUIET_S, now - began)

    async def _refresh(self, watch: PolicyWatch, since: float) -> None:
        await watch.refresh(since)
        if self._saved is not None and (newest := watch.policy.newest) and self._is_unsaved(watch):
            self._saved[watch.policy.topic] = watch.policy.named, newest
            await self._save()

    def _is_unsaved(self, watch: PolicyWatch) -> bool:
        policy = watch.policy
        if self._saved is None or policy.newest is None:
            return False
        owner, version = self._saved.get(policy.topic, (b"", None))
        return version is None or (owner, version.digest) != (policy.named, policy.newest.digest)

    def _awaited(self, watch: PolicyWatch, message: Message) -> str | None:
        place = watch.awaited() if self._waits else None
        return None if place is None or watch.policy.counts(message.header) else place

    def _is_doubtful(self, watch: PolicyWatch, message: Message, since: float) -> bool:
        header, policy = message.header, watch.policy
        if policy.counts(header):
            return False
        name = message.parent, header.sender_pub_key, header.policy_hash
        if watch.began_at >= since:
            _remember(self._asked, name, None)
            return False
        newest = policy.newest and policy.newest.record.policy_hash
        is_known = header.policy_hash in {newest, default_policy_hash(message.parent)}
        is_quiet = self._runtime.now() < self._quiet_until.get(message.parent, -math.inf)
        return not (is_quiet and (is_known or name in self._asked))

    def counts(self, message: Message) -> bool:
        """Return the verdict on a message, and remember its lane."""
        header, watch = message.header, self._watches.get(message.parent)
        if watch is None or watch.policy.admits(key := header.sender_pub_key):
            return True
        is_listed, name = watch.policy.counts(header), header.namespace_id
        if name == lane(message.parent, key):  # several keys may write to a topic's own namespace
            has_listed = is_listed or self._lanes.get(name, ()) is None
            _remember(self._lanes, name, None if has_listed else (watch, key))
        return is_listed

    def refusal(self, message: Message) -> Refused | None:
        """Return the event for a message that does not count."""
        if self.counts(message):
            return None
        header, watch = message.header, self._watches[message.parent]
        doubt = f"; {ABSENT_RELAY}" if watch.has_absent_relay else ""
        verdict = int(Code.POLICY_VIOLATION), watch.policy.refusal + doubt
        place = header.namespace_id, header.seq, header.content_id
        return Refused(*place, *verdict, watch.name, header.sender_address)

    def hides(self, event: Event) -> bool:
        """Return whether an event is about missing messages that would be refused anyway."""
        name: Any = None if isinstance(event, Refused) else getattr(event, "namespace_id", None)
        found = self._lanes.get(name)
        return found is not None and not found[0].policy.admits(found[1])
