"""Encrypts a lane's messages for its topic's readers, and keeps clear text off encrypted topics.

A message is encrypted for each header that it gets, so one that a relay refuses after a change of
the readers is encrypted again for the new key. Only the owner's signed policy names that key.
An application may also encrypt by itself, at a topic without a keyring. Neither a relay nor this
client can tell such ciphertext from clear text, so the application names those topics.
"""

from collections.abc import Iterable
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.encryption.records import RecordEncryptor
from luxrelay.bus.policy import EncryptionMode
from luxrelay.bus.records.body import Columns
from luxrelay.bus.records.fields import old_cell
from luxrelay.bus.records.pack import NEWEST_FORMAT, new_pack, pack, pack_head
from luxrelay.bus.topics.patterns import TopicPattern, looks_like_pattern
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.core.owners.watch import PolicyWatch
from luxrelay.client.core.topics import name_or_id, namespace_of
from luxrelay.errors import (
    BusArgumentError,
    ClientArgumentError,
    ClientUnreachableError,
    PolicyError,
)

_WITH_SIDECARS: Final = "tfhe"
"""In this mode the secret of a message is in its sidecar."""
_SECRET_MS: Final = 1000
"""How long a sender uses one secret. Its memory then opens few records, and a machine that is
restored from a snapshot does not use a data key twice."""


class LaneEncryption:
    """Follows the key of a topic whose owner the sender has named.

    Args:
        watch: Has the owner's policy.
        sender: The address of the signing key.
        kzg: Whether the sender commits to its blobs with KZG.
    """

    def __init__(self, watch: PolicyWatch, sender: bytes, *, kzg: bool) -> None:
        self._watch, self._sender, self._kzg = watch, sender, kzg
        self.topic_key = b""
        """The key of the relay in use, which the owner has signed; empty without a keyring."""
        self.mode = ""
        """The verified policy's ``encryptionMode``; empty for plaintext."""
        self._is_plain = False
        self._encryptor: RecordEncryptor | None = None
        self._made_ms = 0

    async def is_outdated(self) -> bool:
        """Return whether the owner has another key by now; the mode of a topic never changes."""
        return not self._is_plain and await self._newest_key() != self.topic_key

    async def follow(self, stated: bytes, now: float, place: str) -> None:
        """Take the owner's newest key, given the one that a relay states.

        Raises:
            ClientUnreachableError: the two differ. Records must not be stored without their key,
                nor be encrypted for a replaced one.
            PolicyError: nothing may be sent to the topic.
        """
        if self._is_plain:
            return
        if await self._newest_key() != stated:
            await self._watch.refresh(now)
        key = await self._newest_key()
        if key and key != stated:
            what = "the relay's policy lacks the newest key that the topic's owner has signed"
            raise ClientUnreachableError(what, where=place)
        if key and self._kzg:
            what = "records with KZG commitments cannot be encrypted"
            raise PolicyError(what, where=self._watch.name, hint="leave out kzg")
        assert self._watch.policy.newest is not None
        mode = self._watch.policy.newest.record.policy.encryption_mode
        self._is_plain = mode is EncryptionMode.PLAINTEXT
        self.topic_key, self.mode = key, "" if self._is_plain else mode.name.lower()

    async def _newest_key(self) -> bytes:
        keyring = await self._watch.keyring_for_sending()
        return b"" if keyring is None else keyring.public_key

    def encrypt(self, message: QueuedMessage, now_ms: int) -> tuple[bytes, Columns | None]:
        """Return the blob for a message's next header, and its records if it is a pack."""
        encryptor = self._encryptor
        is_old = abs(now_ms - self._made_ms) >= _SECRET_MS
        if encryptor is None or is_old or encryptor.public_key != self.topic_key:
            encryptor = RecordEncryptor(self.topic_key, self._watch.policy.topic, self._sender)
            self._encryptor, self._made_ms = encryptor, now_ms
        blob = message.clear = message.clear_payload
        head = pack_head(blob)
        if head is None or (records := message.columns or head.columns(blob)) is None:
            return encryptor.encrypt_blob(blob), None
        payloads, cells = records = encryptor.encrypt(records)
        if head.version == NEWEST_FORMAT:
            return new_pack(records, delay_ms=head.envelope.delay_ms), records
        old_cells = (old_cell(each) or b"" for each in cells or [b""] * len(payloads))
        return pack(list(zip(payloads, old_cells, strict=True))), None


def without_owner(topic: str) -> PolicyError:
    """Return the error for a sender that has not named the owner of an encrypted topic."""
    return PolicyError(
        "the topic is encrypted, and this sender has not named its owner",
        hint=f'give the address of its owner, as owners={{"{topic}": ADDRESS}} or --owner ADDRESS',
    )


class EncryptedTopics:
    """The topics and patterns whose payloads the application encrypts."""

    def __init__(self, given: object = ()) -> None:
        self._ids: set[NamespaceId] = set()
        self._patterns: list[TopicPattern] = []
        if not isinstance(given, Iterable) or isinstance(given, str | bytes):
            raise ClientArgumentError("a list of topics or patterns is expected", where="encrypted")
        for each in given:
            self.add(each)

    def add(self, topic: str | bytes) -> None:
        """Add a topic, its id, or a pattern."""
        name = name_or_id(topic)
        self._ids.add(namespace_of(name))
        if looks_like_pattern(name):
            try:
                self._patterns.append(TopicPattern.parse(name))
            except BusArgumentError as error:
                raise ClientArgumentError(error.what, where="encrypted") from error

    def check(
        self, topic: str, parent: NamespaceId, mode: str, messages: Iterable[QueuedMessage]
    ) -> None:
        """Raise `PolicyError` unless the messages may go to a topic with this encryption mode."""
        if parent in self._ids or any(each.matches(topic) for each in self._patterns):
            return
        if mode == _WITH_SIDECARS and all(each.ciphertext or each.sidecar for each in messages):
            return
        sidecar = "attach a sidecar to each message, or " if mode == _WITH_SIDECARS else ""
        raise PolicyError(
            f"the topic's policy declares it encrypted ({mode}), and this client encrypts nothing",
            hint=f"{sidecar}encrypt the payloads and say so with encrypted= or --encrypted; give a "
            "channel a key",
        )
