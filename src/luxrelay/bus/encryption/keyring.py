"""`Keyring`: a topic's keys and readers, as one parameter of its owner's policy. No I/O.

Theory of operation
-------------------
    keyring := 0x01 ‖ public key ‖ count u16 ‖ key… ‖ count u16 ‖ reader… ‖ count u16 ‖ address…
    key     := key id ‖ its secret, encrypted under a key from link i of a hash chain
    reader  := key field ‖ first u16 ‖ link number ``first``, encrypted for the reader

*The newest version of a policy has every key*, so a relay cannot hide or replace one without
hiding the policy, and no record arrives before its key.
*A reader opens the keys from its link on*, since the chain only leads forward. So the size is the
sum of the keys and the readers, and not their product.
*Each change draws a new chain*, and encrypts all secrets again. So the link of a removed reader
opens nothing later, even together with the link of a reader who was added afterwards.

Source: vectors/encryption/FORMAT.md.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from luxrelay.base.parsing.wire import ByteReader
from luxrelay.bus.constants import ADDRESS_BYTES
from luxrelay.bus.encryption.keys import (
    HPKE_BYTES,
    KEY_BYTES,
    KEY_ID_BYTES,
    NONCE,
    READER_FIELD_BYTES,
    TAG_BYTES,
    hpke_decrypt,
    hpke_encrypt,
    key_id,
    public_key_of,
    reader_public_key,
    reader_secret,
)
from luxrelay.bus.header import sender_address
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.policies.authorization import identity_access
from luxrelay.bus.policies.cbor import decode_cbor, encode_cbor
from luxrelay.bus.policy import EncryptionMode, NamespacePolicy
from luxrelay.errors import DecryptionError, PolicyError

KEYRING_PARAMETER: Final = "luxrelay.keyring"
_FORMAT: Final = 1
_TAG: Final = b"lux.keyring.v1"
_KEYRINGS_CACHED: Final = 256


class Reader(NamedTuple):
    """A signing key that may read a topic."""

    key_field: bytes
    first: int
    """The place of its oldest topic key; 0 if it may read all of the past."""
    link: bytes
    """That key's link of the chain, encrypted for this reader."""

    @property
    def address(self) -> bytes:
        """The address of its signing key."""
        return sender_address(self.key_field)


@dataclass(frozen=True, slots=True)
class TopicSecrets:
    """The secret keys that one reader has of a topic."""

    topic: bytes
    by_id: Mapping[bytes, bytes] = field(repr=False)
    """The secrets by key id, the oldest first."""
    earlier: frozenset[bytes] = frozenset()
    """The ids of the keys from before the reader was added."""
    exclusion: str = ""
    """The `DecryptionError.reason` of one who is no reader; empty for a reader."""

    def refusal(self, wanted: bytes | None) -> DecryptionError:
        """Return the error for a record that names a key id, or none, and does not open."""
        if wanted is None or wanted in self.by_id:
            return DecryptionError.of("damaged")
        return DecryptionError.of(
            self.exclusion or ("earlier" if wanted in self.earlier else "damaged")
        )


@dataclass(frozen=True, slots=True)
class Keyring:
    """What anybody can read of a topic's keys."""

    public_key: bytes
    """Senders encrypt for this key, which is the last of ``keys``."""
    keys: Mapping[bytes, bytes]
    """The encrypted secrets by key id, the oldest first."""
    readers: Sequence[Reader]
    removed: Sequence[bytes]
    """The addresses of former readers."""

    @classmethod
    def of(cls, policy: NamespacePolicy) -> Keyring | None:
        """Return the keyring of a policy, if it has one; a malformed one raises `PolicyError`."""
        return _keyring_in(policy.custom) if has_keyring(policy) else None

    @classmethod
    def make(
        cls,
        topic: bytes,
        topic_secrets: Sequence[bytes],
        readers: Mapping[bytes, int],
        removed: Iterable[bytes] = (),
    ) -> Keyring:
        """Return a keyring with a new chain.

        Args:
            topic: The topic's id.
            topic_secrets: The X25519 secrets, the oldest first.
            readers: By each reader's key field, the place of its oldest secret.
            removed: The addresses of former readers.

        Raises:
            BusArgumentError: a reader's key is not Ed25519.
        """
        links = list(_chain(AESGCM.generate_key(8 * KEY_BYTES), len(topic_secrets)))
        keys = {
            key_id(public_key_of(secret)): _wrapper(link).encrypt(NONCE, secret, topic)
            for secret, link in zip(topic_secrets, links, strict=True)
        }
        listed = [
            Reader(key, first, hpke_encrypt(reader_public_key(key), _TAG + topic, links[first]))
            for key, first in readers.items()
        ]
        return cls(public_key_of(topic_secrets[-1]), keys, listed, tuple(removed))

    @classmethod
    def decode(cls, data: bytes) -> Keyring:
        """Parse the parameter's bytes; raises `PolicyError`."""
        source = ByteReader(data, PolicyError, "keyring")
        if source.u8() != _FORMAT:
            raise source.fail("it has the format of a later release")
        public_key = source.take(KEY_BYTES)
        count = source.u16()
        keys = {source.take(KEY_ID_BYTES): source.take(KEY_BYTES + TAG_BYTES) for _ in range(count)}
        readers = [_read_reader(source) for _ in range(source.u16())]
        removed = [source.take(ADDRESS_BYTES) for _ in range(source.u16())]
        source.end()
        if len(keys) != count or next(reversed(keys), None) != key_id(public_key):
            raise source.fail("a key is repeated, or the last is not the public key's")
        if any(each.first >= count for each in readers):
            raise source.fail("a reader begins after the last key")
        if len({each.key_field for each in readers}) != len(readers):
            raise source.fail("a reader is repeated")
        return cls(public_key, keys, readers, removed)

    def encode(self) -> bytes:
        """Return the parameter's bytes."""
        lists = (
            [name + wrapped for name, wrapped in self.keys.items()],
            [each.key_field + each.first.to_bytes(2) + each.link for each in self.readers],
            self.removed,
        )
        counted = (len(each).to_bytes(2) + b"".join(each) for each in lists)
        return bytes([_FORMAT]) + self.public_key + b"".join(counted)

    def put_into(self, policy: NamespacePolicy) -> NamespacePolicy:
        """Return a policy with this keyring; raises `BusArgumentError` if it is too large."""
        custom = encode_cbor({**policy.custom_params, KEYRING_PARAMETER: self.encode()})
        return replace(policy, encryption_mode=EncryptionMode.E2EE_DM, custom=custom)

    def unlock(self, topic: bytes, key: SigningKey) -> TopicSecrets:
        """Return the secrets of a signing key, which are none unless it is a reader.

        Raises:
            PolicyError: the owner has signed a keyring that does not open for this reader.
        """
        reader = next((x for x in self.readers if x.key_field == key.public_field), None)
        if reader is None:
            was_removed = sender_address(key.public_field) in self.removed
            return TopicSecrets(topic, {}, exclusion="removed" if was_removed else "not_listed")
        names = list(self.keys)
        own = names[reader.first :]
        if (start := hpke_decrypt(reader_secret(key), _TAG + topic, reader.link)) is None:
            raise _unusable()
        links = zip(own, _chain(start, len(own)), strict=True)
        found = {name: self._secret(topic, name, link) for name, link in links}
        return TopicSecrets(topic, found, frozenset(names[: reader.first]))

    def _secret(self, topic: bytes, name: bytes, link: bytes) -> bytes:
        try:
            secret = _wrapper(link).decrypt(NONCE, self.keys[name], topic)
        except InvalidTag:
            raise _unusable() from None
        if key_id(public_key_of(secret)) != name:
            raise _unusable()
        return secret


def has_keyring(policy: NamespacePolicy) -> bool:
    """Return whether a policy makes its topic an encrypted one, even with a malformed keyring."""
    is_encrypted = policy.encryption_mode is EncryptionMode.E2EE_DM
    return is_encrypted and KEYRING_PARAMETER in policy.custom_params


def check_keys_kept(previous: NamespacePolicy, policy: NamespacePolicy) -> None:
    """Raise `PolicyError` if a version would lose a key, or leave its owner unable to change it."""
    if (before := Keyring.of(previous)) is None:
        return
    where, after = f"version {policy.version}", Keyring.of(policy)
    if after is None or not before.keys.keys() <= after.keys.keys():
        hint = "keep customData as `luxrelay policy show --json` prints it"
        what = "it lacks keys of the encrypted topic, whose records could not be read any more"
        raise PolicyError(what, where=where, hint=hint)
    if not any(identity_access(policy.owner, x.key_field) and not x.first for x in after.readers):
        hint = "first add the new owner with `luxrelay readers add --past`"
        raise PolicyError("its owner is no reader of all keys", where=where, hint=hint)


@lru_cache(_KEYRINGS_CACHED)
def _keyring_in(custom: bytes) -> Keyring:
    parameters = decode_cbor(custom)
    assert isinstance(parameters, Mapping)  # a policy admits nothing else
    if not isinstance(data := parameters[KEYRING_PARAMETER], bytes):
        raise PolicyError("it is not a byte string", where="keyring")
    return Keyring.decode(data)


def _read_reader(source: ByteReader) -> Reader:
    return Reader(
        source.take(READER_FIELD_BYTES), source.u16(), source.take(KEY_BYTES + HPKE_BYTES)
    )


def _chain(link: bytes, count: int) -> Iterator[bytes]:
    for _ in range(count):
        yield link
        link = _expand(link, b" next")


def _wrapper(link: bytes) -> AESGCM:
    return AESGCM(_expand(link, b" wrap"))


def _expand(link: bytes, label: bytes) -> bytes:
    return HKDFExpand(SHA256(), KEY_BYTES, _TAG + label).derive(link)


def _unusable() -> PolicyError:
    what = "the keyring lists this reader, but its keys do not open"
    return PolicyError(what, where="keyring", hint="was it copied from another topic's policy?")
