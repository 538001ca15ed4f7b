"""`ReaderChange`: the next keyring of a topic, made of the owner's earlier ones. No I/O."""

from collections.abc import Iterable

from luxrelay.bus import SigningKey, sender_address
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.encryption.keys import new_secret
from luxrelay.errors import UsageError


class ReaderChange:
    """Collects what one command changes.

    Args:
        topic: The topic's id.
        owner: The owner's signing key.
        keyring: That of the newest version; None for a new topic.
    """

    def __init__(self, topic: bytes, owner: SigningKey, keyring: Keyring | None) -> None:
        self._topic, self._owner = topic, owner
        self._secrets: dict[bytes, bytes] = {}
        self._readers = {owner.public_field: 0}
        self._removed: list[bytes] = []
        self._needs_key = self.has_changed = keyring is None
        if keyring is not None:
            self._secrets = dict(keyring.unlock(topic, owner).by_id)
            self._readers = {each.key_field: each.first for each in keyring.readers}
            self._removed = list(keyring.removed)
            if self._secrets.keys() != keyring.keys.keys():
                hint = "have the former owner add it with --past"
                raise UsageError("the owner is no reader of all keys", where="--key", hint=hint)

    def keep_lost(self, keyrings: Iterable[Keyring]) -> None:
        """Carry over the keys and the removals of versions that have lost to another.

        Relays may have stored records for such a key, and the command that made it has succeeded.
        """
        for keyring in keyrings:
            secrets = keyring.unlock(self._topic, self._owner).by_id
            if secrets.keys() <= self._secrets.keys():
                continue
            self._secrets |= secrets
            self._needs_key = self.has_changed = True
            for address in keyring.removed:
                self._drop(address)

    def add(self, key_field: bytes, *, past: bool) -> None:
        """List a reader, unless it has that access already."""
        first = self._readers.get(key_field)
        if first == 0 or (first is not None and not past):
            return
        self._readers[key_field] = 0 if past else len(self._secrets)
        self._removed = [each for each in self._removed if each != sender_address(key_field)]
        self._needs_key |= not past
        self.has_changed = True

    def remove(self, address: bytes) -> None:
        """Remove a reader; raises `UsageError` for the owner, and for one that was never listed."""
        if address == sender_address(self._owner.public_field):
            what = "the owner cannot be removed, since it passes the keys on"
            raise UsageError(what, where=address.hex(), hint="hand the topic over first")
        if not self._drop(address) and address not in self._removed:
            hint = "see `luxrelay readers list`"
            raise UsageError("this key is no reader", where=address.hex(), hint=hint)

    def _drop(self, address: bytes) -> bool:
        key_field = next((x for x in self._readers if sender_address(x) == address), None)
        if key_field is None or key_field == self._owner.public_field:
            return False
        del self._readers[key_field]
        self._removed.append(address)
        self._needs_key = self.has_changed = True
        return True

    def keyring(self) -> Keyring:
        """Return the keyring after the changes."""
        secrets = [*self._secrets.values(), *([new_secret()] if self._needs_key else [])]
        return Keyring.make(self._topic, secrets, self._readers, self._removed)
