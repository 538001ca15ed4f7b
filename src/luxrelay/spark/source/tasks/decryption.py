"""The option ``keyFile``: a task decrypts the records of the encrypted topics in ``owners``.

The plan has only the file's path and the owners' signed policies. Each task reads the key itself.

A read fails where the reader is at fault: it has named no owner, has no key, or is not listed. A
single record that does not open gets a null payload, because any writer could send such a record.
"""

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Final

from luxrelay.bus import SigningKey
from luxrelay.bus.encryption.keyring import Keyring, has_keyring
from luxrelay.bus.encryption.records import Decrypted, RecordDecryptor, is_encrypted, named_key
from luxrelay.bus.encryption.verdict import NamedPolicy
from luxrelay.bus.policy import default_policy_hash
from luxrelay.errors import DecryptionError
from luxrelay.spark.key_file import read_key
from luxrelay.spark.rows.decryption import Origin, decrypt_message
from luxrelay.spark.rows.rules import lane_of
from luxrelay.spark.source.offsets import lane_text
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.owners import Policies, unverified_versions, without_version

_HINTS: Final = {
    "no_owner": "give the options owners and keyFile; rows=raw gives the ciphertext",
    "not_listed": "give a reader's signing key as keyFile, or have the owner run `luxrelay readers "
    "add`",
    "unknown_key": "list more relays or run it again later; if `luxrelay policy show` lists a lost "
    "version, the owner repeats the last `luxrelay readers` command; failOnDataLoss=false gives "
    "such records a null payload",
}


class TaskDecryption:
    """The `Decryption` of one task.

    Args:
        options: Those of the read.
        policies: The policies of the topics in ``owners``.
        names: The known names of the task's topics and lanes, for errors.
        confirm: Returns the policies after the absent relays were waited for. None for a read of
            files, which has no relay to ask.
    """

    def __init__(
        self,
        options: SourceOptions,
        policies: Policies,
        names: Mapping[bytes, str],
        confirm: Callable[[], tuple[Policies, frozenset[str]]] | None,
    ) -> None:
        self._options = options
        self._names = names
        self._confirm = confirm
        self._has_relays = confirm is not None
        self._plain: set[bytes] = set()
        """Topics without a named owner of which a relay has shown a policy without a keyring."""
        self._failures = Counter[str]()
        self._use(policies)

    def _use(self, policies: Policies) -> None:
        self._policies = policies
        self._keyrings = {
            topic: keyring
            for topic, each in policies.items()
            if each.newest and (keyring := Keyring.of(each.newest.document.policy))
        }
        self._decryptors: dict[bytes, RecordDecryptor] = {}

    @property
    def has_topics(self) -> bool:
        """Whether an owner's policy has a keyring."""
        return bool(self._keyrings)

    def decrypt(
        self, origin: Origin, payloads: Sequence[bytes], cells: Sequence[bytes]
    ) -> Decrypted | None:
        """Return the records of one message in clear text; None if its topic is not encrypted.

        Raises:
            DecryptionError: this reader cannot read the topic, or no relay shows a record's key.
            KeyFileError: ``keyFile`` cannot be used.
        """
        try:
            clear = self._decrypt(origin, payloads, cells)
        except DecryptionError:
            # A relay that has not answered may have the version that lists the reader or the key.
            if self._has_learnt():
                return self.decrypt(origin, payloads, cells)
            raise
        if clear and clear.failures:
            if self._has_unknown_key(origin, payloads, clear) and self._has_learnt():
                return self.decrypt(origin, payloads, cells)
            self._judge(origin, payloads, clear)
        return clear

    def _decrypt(
        self, origin: Origin, payloads: Sequence[bytes], cells: Sequence[bytes]
    ) -> Decrypted | None:
        topic = self._topic_of(origin)
        if topic in self._keyrings:
            return decrypt_message(self._decryptor(topic, origin), origin, payloads, cells)
        if any(map(is_encrypted, payloads)) and not self._is_plain(topic, origin):
            if topic in self._policies:
                raise without_version(self._policies[topic])
            raise self._error("no_owner", origin)
        return None

    def _topic_of(self, origin: Origin) -> bytes:
        """Return a message's topic, even if its relay has hidden that it is an owned one."""
        if origin.parent not in {None, origin.namespace}:
            return origin.parent or b""
        owned = (x for x in self._policies if lane_of(x, origin.sender_pub_key) == origin.namespace)
        return next(owned, origin.namespace)

    def _is_plain(self, topic: bytes, origin: Origin) -> bool:
        """Return whether a payload of this topic only begins as an encrypted one does."""
        if topic in self._plain or origin.policy_hash == default_policy_hash(topic):
            return True
        if topic in self._policies:
            return self._policies[topic].newest is not None
        shown = unverified_versions(self._options, [topic])[0] if self._has_relays else {}
        versions = [version for each in shown.values() for version in each]
        if versions and not any(has_keyring(each.document.policy) for each in versions):
            self._plain.add(topic)
        return topic in self._plain

    def _decryptor(self, topic: bytes, origin: Origin) -> RecordDecryptor:
        if topic not in self._decryptors:
            if not self._options.key_file:
                what = "the topic is encrypted, and the read has no signing key"
                where = self._where(origin)
                hint, code = _HINTS["not_listed"], "decryption.not_listed"
                raise DecryptionError(what, where=where, hint=hint, code=code)
            secrets = self._keyrings[topic].unlock(topic, self._key)
            if secrets.exclusion:
                raise self._error(secrets.exclusion, origin)
            self._decryptors[topic] = RecordDecryptor(secrets)
        return self._decryptors[topic]

    @cached_property
    def _key(self) -> SigningKey:
        return read_key(self._options.key_file)

    def _has_learnt(self) -> bool:
        """Wait for the absent relays, once; return whether they had to be considered."""
        if (confirm := self._confirm) is None:
            return False
        self._confirm = None
        self._use(confirm()[0])
        return True

    def _has_unknown_key(self, origin: Origin, payloads: Sequence[bytes], clear: Decrypted) -> bool:
        return any(self._is_unknown(origin, payloads[index]) for index in clear.failures)

    def _is_unknown(self, origin: Origin, payload: bytes) -> bool:
        """Return whether a record may be for the key of a version that this task lacks."""
        topic = self._topic_of(origin)
        newest, name = self._policies[topic].newest, named_key(payload)
        assert newest is not None
        is_other = origin.policy_hash != newest.record.policy_hash
        return is_other and name is not None and name not in self._keyrings[topic].keys

    def _judge(self, origin: Origin, payloads: Sequence[bytes], clear: Decrypted) -> None:
        """Correct the reasons by the policy that the header names, and count them."""
        topic = self._topic_of(origin)
        policy, secrets = self._policies[topic], self._decryptors[topic].secrets
        assert policy.newest is not None
        named = NamedPolicy.of(origin.policy_hash, origin.timestamp, policy.newest)
        for index, error in clear.failures.items():
            clear.failures[index] = named.verdict(error, payloads[index], secrets, policy.key_ids)
            if clear.failures[index].reason == "unknown_key" and self._options.fail_on_data_loss:
                raise self._error("unknown_key", origin)
            self._failures[f"{clear.failures[index].reason} in {self._where(origin)}"] += 1

    def _error(self, reason: str, origin: Origin) -> DecryptionError:
        error = DecryptionError.of(reason, self._where(origin))
        error.hint = _HINTS.get(reason, error.hint)
        return error

    def _where(self, origin: Origin) -> str:
        topic = self._topic_of(origin)
        return self._names.get(topic) or f"namespace {lane_text(origin.namespace, self._names)}"

    def report(self) -> None:
        """Log how many records have a null payload because they do not open."""
        if self._failures:
            kinds = "; ".join(f"{count} {kind}" for kind, count in self._failures.most_common(10))
            logging.getLogger("luxrelay.archive").warning(
                "source luxrelay: %d records do not open, and have a null payload: %s",
                self._failures.total(),
                kinds,
            )
