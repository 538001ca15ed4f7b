"""Decides why a record does not open, from the policy that its header names. No I/O.

A decryptor calls a record damaged if the reader has never heard of its topic key. Readers pass a
damaged record for good, so that must not happen to one whose key the owner can still give them.

Source: docs/how-to/encrypt.md.
"""

from collections.abc import Container
from typing import Final, NamedTuple

from luxrelay.bus.encryption.keyring import TopicSecrets
from luxrelay.bus.encryption.records import named_key
from luxrelay.bus.policies.policy_chain import Version
from luxrelay.bus.policies.registry import RegistryConfig
from luxrelay.errors import DecryptionError

_GRACE_MS: Final = RegistryConfig().grace_ms


class NamedPolicy(NamedTuple):
    """What a reader knows of the policy version that a header names."""

    is_newest: bool
    is_missing: bool
    """It is a version that the reader has not been shown, and may have keys of its own."""

    @classmethod
    def of(cls, policy_hash: bytes, timestamp: int, newest: Version) -> NamedPolicy:
        """Compare the fields of a header with the owner's newest version."""
        is_newest = policy_hash == newest.record.policy_hash
        # So late, no relay admits an earlier version, and the header must name a later one.
        is_late = timestamp >= newest.record.activation_ms + _GRACE_MS
        return cls(is_newest, is_late and not is_newest)

    def verdict(
        self,
        error: DecryptionError,
        payload: bytes,
        secrets: TopicSecrets,
        key_ids: Container[bytes],
    ) -> DecryptionError:
        """Return the decryptor's error for a payload, or the one to give in its place.

        ``key_ids`` are those of all versions that the reader has seen, also of lost ones.
        """
        name = named_key(payload)
        if name is None or name in secrets.by_id:
            return error
        if self.is_newest:  # its sender had to use that version's key, which every reader has
            return DecryptionError.of("damaged")
        if name not in secrets.earlier and (self.is_missing or name in key_ids):
            return DecryptionError.of("unknown_key")
        return error
