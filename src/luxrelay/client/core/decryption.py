"""`Decryption`: opens the messages of encrypted topics, for all readers of a client.

Theory of operation
-------------------
A reader gives each `MessageSource` to `open`, which decrypts with what is known, and does not wait.
If records have failed, it awaits `settle`, which asks the relays again and has the last word.
*What any sender can cause stops no reader*: a damaged record, or one for a key from before the
reader's time, stays in the source's ``failures`` to be reported. Every other failure is raised,
because the reader would otherwise pass records that it could read once its set-up is corrected.
*Without a named owner*, only a marker shows that a payload is encrypted. Anybody can write that to
a plain topic, so the relay is asked which kind the topic is.

Source: docs/how-to/encrypt.md.
"""

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, Protocol

from luxrelay.bus import Code, ContentId, NamespaceId, SigningKey
from luxrelay.bus.encryption.keyring import Keyring, TopicSecrets
from luxrelay.bus.encryption.records import RecordDecryptor, named_key
from luxrelay.bus.encryption.verdict import NamedPolicy
from luxrelay.bus.model.events import Refused
from luxrelay.bus.policy import default_policy_hash
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.client.core.message import MessageSource
from luxrelay.client.core.owners.watch import PolicyWatch
from luxrelay.client.core.ports import Job, LaneRelay, Runtime
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice, may_retry
from luxrelay.client.core.topics import namespace_of
from luxrelay.errors import DecryptionError, LuxRelayError

REPORTED_REASONS: Final = frozenset({"damaged", "earlier"})
"""The failures that a reader reports and passes."""
_PLAIN_MAX: Final = 4096


class _ReadingClient[Port: LaneRelay](Protocol):
    """What decryption needs of the `ClientCore` that keeps it."""

    runtime: Runtime

    @property
    def owners(self) -> Mapping[NamespaceId, PolicyWatch]: ...
    def relays_for(self, topics: Sequence[str]) -> RelayChoice[Port]: ...
    def report_outage(self, error: LuxRelayError) -> None: ...
    def pause_s(self, failures: int) -> float: ...
    async def first[Result](self, call: Job[Result]) -> Result: ...
    async def any_relay[Result](
        self, relays: RelayChoice[Port], ask: Callable[[Port], Awaitable[Result]]
    ) -> Result: ...


class Decryption[Port: LaneRelay]:
    """Has the client's signing key, and the secrets that it has unlocked."""

    def __init__(self, core: _ReadingClient[Port]) -> None:
        self._core = core
        self.key: SigningKey | None = None
        self._unlocked: dict[NamespaceId, tuple[Keyring, RecordDecryptor]] = {}
        self._plain: set[bytes] = set()
        """The hashes of policies without a keyring, under which the marker has been seen."""

    def decryptor(self, watch: PolicyWatch) -> RecordDecryptor | None:
        """Return that of a topic, if its owner's policy has a keyring; any thread may call it."""
        if (keyring := watch.keyring) is None:
            return None
        topic = watch.policy.topic
        known, decryptor = self._unlocked.get(topic, (None, None))
        if known is not keyring:
            assert self.key is not None, "only a client with a key names owners"
            found = keyring.unlock(topic, self.key)
            # A removed reader still finishes the records from before its removal.
            former = decryptor.secrets.by_id if decryptor else {}
            decryptor = RecordDecryptor(replace(found, by_id={**former, **found.by_id}))
            self._unlocked[topic] = keyring, decryptor
        return decryptor

    def open(self, source: MessageSource, parent: NamespaceId) -> None:
        """Decrypt a source, if its topic is encrypted; any thread may call it."""
        watch = self._core.owners.get(parent)
        if watch is not None and watch.policy.newest is not None:
            if decryptor := self.decryptor(watch):
                source.decrypt(decryptor)
        elif source.has_marker and source.header.policy_hash not in self._plain:
            reason = "no_owner" if watch is None else "unknown_key"
            source.decrypt(RecordDecryptor(TopicSecrets(parent, {}, exclusion=reason)))
        elif source.failures:
            source.decrypt(None)

    async def letter(self, letter: DeadLetter) -> DeadLetter:
        """Return what `AsyncClient.decrypt_letter` does."""
        if not letter.encrypted:
            return letter
        if (watch := self._core.owners.get(namespace_of(letter.topic))) is None:
            raise DecryptionError.of("no_owner", letter.topic)
        asked_at = self._core.runtime.now()
        await self._core.first(partial(watch.refresh, -math.inf))
        if decryptor := self.decryptor(watch):
            with suppress(DecryptionError):
                return letter.decrypted(decryptor)
        await self._core.first(partial(watch.refresh, asked_at))
        if (decryptor := self.decryptor(watch)) is None:
            raise DecryptionError.of("unknown_key", letter.topic)
        return letter.decrypted(decryptor)

    async def settle(
        self, source: MessageSource, parent: NamespaceId, since: float, *, waits: bool = False
    ) -> None:
        """Decide on the failures of a source that had arrived by a time.

        With ``waits``, this outlasts an outage of the relays.

        Raises:
            DecryptionError: the reader has no access to a record that others may have.
        """
        core, failures = self._core, 0
        while True:
            try:
                await self._ask(source, parent, since, waits=waits)
                break
            except FAULTS as fault:
                if not (waits and may_retry(fault, known=True)):
                    raise
                core.report_outage(fault)
                failures += 1
                await core.runtime.sleep(core.pause_s(failures))
        self.open(source, parent)
        if source.failures and (watch := core.owners.get(parent)) and source.decryptor:
            _judge_keys(source, source.decryptor.secrets, watch)
        for error in source.failures.values():
            if error.reason not in REPORTED_REASONS:
                raise DecryptionError.of(error.reason, source.topic)

    async def _ask(
        self, source: MessageSource, parent: NamespaceId, since: float, *, waits: bool
    ) -> None:
        """Learn whatever could change the failures."""
        core = self._core
        if (watch := core.owners.get(parent)) is not None:
            await watch.refresh(since)
            while waits and watch.awaited() and self._may_lack_key(source, watch):
                await watch.refresh(core.runtime.now())
        if watch is None or watch.policy.newest is None:
            await self._ask_whether_plain(source, parent)

    def _may_lack_key(self, source: MessageSource, watch: PolicyWatch) -> bool:
        keyring = watch.keyring
        return keyring is None or (
            not _names_newest(source, watch)
            and any(x and x not in keyring.keys for x in _failed_keys(source).values())
        )

    async def _ask_whether_plain(self, source: MessageSource, parent: NamespaceId) -> None:
        core, header = self._core, source.header
        default = default_policy_hash(parent)
        if header.policy_hash != default and header.policy_hash not in self._plain:
            relays = core.relays_for([source.topic])
            status = await core.any_relay(
                relays, lambda relay: relay.lane_status(parent, header.namespace_id)
            )
            if status.topic_key or status.policy_hash == default:  # it may lack the policy
                return
        if len(self._plain) >= _PLAIN_MAX:
            self._plain.clear()
        self._plain.add(header.policy_hash)


def _names_newest(source: MessageSource, watch: PolicyWatch) -> bool:
    newest = watch.policy.newest
    return newest is not None and source.header.policy_hash == newest.record.policy_hash


def _failed_keys(source: MessageSource) -> dict[int, bytes | None]:
    payloads = source.signed_records()[0]
    return {index: named_key(payloads[index]) for index in source.failures}


def _judge_keys(source: MessageSource, secrets: TopicSecrets, watch: PolicyWatch) -> None:
    """Correct the failures by what the header's policy says of the key that a sender must use."""
    if (newest := watch.policy.newest) is None or secrets.exclusion:
        return
    named = NamedPolicy.of(source.header.policy_hash, source.header.timestamp, newest)
    payloads, key_ids = source.signed_records()[0], watch.policy.key_ids
    for index, error in source.failures.items():
        source.failures[index] = named.verdict(error, payloads[index], secrets, key_ids)


def is_from_before(source: MessageSource) -> bool:
    """Return whether all its failures are of records from before the reader was added.

    A long backlog of those needs only one question to the relays, made at the first of them.
    """
    return all(each.reason == "earlier" for each in source.failures.values())


def refusals_of(source: MessageSource, indexes: list[int]) -> list[Refused]:
    """Return the events for some failed records; one if they are all, and have the same cause."""
    header, failures = source.header, source.failures
    named = [(source.id_of(index), failures[index]) for index in indexes]
    is_whole = not isinstance(source.indexes, list) and len(indexes) == len(source.indexes)
    if is_whole and len({error.code for _, error in named}) == 1:
        named = [(header.content_id, named[0][1])]
    return [refusal_of(source, name, error) for name, error in named]


def refusal_of(source: MessageSource, name: ContentId, error: DecryptionError) -> Refused:
    """Return the event for a record, or a whole message, that does not decrypt."""
    header = source.header
    place = header.namespace_id, header.seq, name
    verdict = int(Code.POLICY_VIOLATION), error.what
    return Refused(*place, *verdict, source.topic, header.sender_address)
