"""`OwnerPolicy`: whose messages count for a reader that knows only a topic's owner. Pure.

*Decides* from the owner's address and from documents that any relay may have chosen, withheld or
invented. A message counts if the newest version admits its sender, or a closure or a retirement
lists it. Without a version only the owner counts. No timestamp admits anybody, because a sender
chooses its own. The caller fetches the nodes of a retirement's list as `look_up` names them.
*The newest version* is the highest that the owner has signed for the topic and the network. Numbers
may be skipped, since a later version replaces all before it. So more documents never lead back.
*A hand-over* is final: after it only the new owner's versions and closures count, however high the
numbers that the former owner signs.
*Does not know* balances and names. A version that needs them has an `obstacle`, and admits nobody.

Source: vectors/owners/FORMAT.md.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final

from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.header import MsgHeader, NamespaceId
from luxrelay.bus.policies.authorization import allowed_scheme, identity_access, key_address
from luxrelay.bus.policies.closure import PARTS_MAX, ClosurePart
from luxrelay.bus.policies.policy_chain import Closing, Document, Version, decode_document
from luxrelay.bus.policies.retirement import Retirement, by_address, look_up
from luxrelay.bus.policy import Identity, IdentityType, WritersMode
from luxrelay.bus.proofs.id_list import NodeCache
from luxrelay.errors import PolicyError

_KEYS: Final = frozenset({IdentityType.WALLET, IdentityType.RAW_KEY})
"""The identities that a key field alone decides."""


@dataclass(frozen=True)
class OwnerPolicy:
    """What a reader has verified of one topic."""

    topic: NamespaceId
    named: bytes
    """The address that the reader was given."""
    newest: Version | None = None
    closures: tuple[Closing, ...] = ()
    """The closures that the present owner has signed. Each counts alone, since it only admits."""
    nodes: NodeCache = field(default_factory=NodeCache, compare=False)
    key_ids: frozenset[bytes] = frozenset()
    """The ids of the topic keys in all of the owner's versions that were merged, also lost ones."""

    @property
    def owner(self) -> Identity:
        """The named owner, or the one to whom the topic was handed over."""
        if self.newest is None:
            return Identity(IdentityType.WALLET, self.named)
        return self.newest.document.policy.owner

    def merged(self, documents: Iterable[bytes], network: str) -> OwnerPolicy:
        """Return it with the documents that count; itself if none is news."""
        if self.newest is not None:  # or relays could lead it back by naming another network
            network = self.newest.document.network
        decoded = list(_decoded(documents))
        found, versions = self, [x for x in decoded if isinstance(x, Version)]
        while (version := found._successor(versions, network)) is not None:
            found = found.with_newest(version)
        for version in versions:
            found = found._with_keys_of(version, network)  # noqa: SLF001
        for part in decoded:
            found = found if isinstance(part, Version) else found._with_part(part, network)  # noqa: SLF001
        return found

    def other_owner(self, documents: Iterable[bytes], network: str) -> bytes | None:
        """Return who has signed the first version of the topic, if the named owner has none."""
        for each in () if self.newest else _decoded(documents):
            if isinstance(each, Version) and self._is_in_scope(each, network):
                return key_address(each.document.signer) if each.document.verify() else None
        return None

    def with_newest(self, version: Version) -> OwnerPolicy:
        """Return it with a version that was verified before, unless it has a later one."""
        if self.newest is not None and _rank(self.newest) <= _rank(version):
            return self
        owner = version.document.policy.owner
        kept = tuple(each for each in self.closures if identity_access(owner, each.signer))
        return replace(self, newest=version, closures=kept)

    def _successor(self, versions: Iterable[Version], network: str) -> Version | None:
        """Return the owner's first hand-over, or else its highest version, if that is news."""
        later = [x for x in versions if self._precedes(x) and self._is_own(x, network)]
        later.sort(key=lambda x: (x.number if _hands_over(x) else 1 << 16, _rank(x)))
        return next((each for each in later if each.document.verify()), None)

    def _precedes(self, version: Version) -> bool:
        if (newest := self.newest) is None or newest.number < version.number:
            return True
        return not _hands_over(newest) and _rank(version) < _rank(newest)

    def _with_keys_of(self, version: Version, network: str) -> OwnerPolicy:
        signers = self, OwnerPolicy(self.topic, self.named)
        with suppress(PolicyError):  # a malformed keyring is reported when it is needed
            keyring = Keyring.of(version.record.policy)
            if keyring is None or self.key_ids.issuperset(keyring.keys):
                return self
            if any(x._is_own(version, network) for x in signers) and version.document.verify():  # noqa: SLF001
                return replace(self, key_ids=self.key_ids.union(keyring.keys))
        return self

    def _with_part(self, part: Closing, network: str) -> OwnerPolicy:
        is_new = len(self.closures) < PARTS_MAX and part not in self.closures
        if is_new and self._is_own(part, network) and part.verify():
            return replace(self, closures=(*self.closures, part))
        return self

    def _is_own(self, document: Document, network: str) -> bool:
        """Whether a document claims the owner's signature, for this topic and network."""
        signed = document.document if isinstance(document, Version) else document
        in_scope = self._is_in_scope(document, network)
        return in_scope and bool(identity_access(self.owner, signed.signer))

    def _is_in_scope(self, document: Document, network: str) -> bool:
        signed = document.document if isinstance(document, Version) else document
        return (signed.network, signed.namespace_id) == (network, self.topic)

    @cached_property
    def obstacle(self) -> str:
        """Why the newest version cannot be judged without a provider; empty if it can."""
        if self.newest is None:
            return ""
        policy, version = self.newest.document.policy, f"version {self.newest.number} of the policy"
        if policy.writers_mode is WritersMode.TOKEN_GATED:
            return f"{version} has a token gate"
        if any(each.type not in _KEYS for each in (policy.owner, *policy.writers)):
            return f"{version} has a name in place of a key or an address"
        return ""

    def admits(self, key_field: bytes) -> bool:
        """Return whether all messages of a key count."""
        if self.newest is not None:
            policy = self.newest.document.policy
            if self.obstacle or not allowed_scheme(policy, key_field):
                return False
            if policy.writers_mode is WritersMode.OPEN:
                return True
        keys, addresses = self._writers
        return key_field in keys or key_address(key_field) in addresses

    def counts(self, header: MsgHeader) -> bool:
        """Return whether a message with a valid signature counts."""
        key = header.sender_pub_key
        return self.admits(key) or self.look_up(key, header.seq, header.content_id) is True

    def needed_node(self, header: MsgHeader) -> bytes | None:
        """Return the hash of a node that has to be in ``nodes`` before `counts` is right."""
        if not self.retirements or self.admits(key := header.sender_pub_key):
            return None
        found = self.look_up(key, header.seq, header.content_id)
        return found if isinstance(found, bytes) else None

    def look_up(self, key_field: bytes, seq: int, content_id: bytes) -> bool | bytes:
        """Return whether the owner has listed a message, or the hash of a needed node."""
        own = self.retirements.get(key_address(key_field) or b"", ()) if self.retirements else ()
        return content_id in self._listed or look_up(own, self.nodes, seq, content_id)

    @cached_property
    def retirements(self) -> dict[bytes, list[Retirement]]:
        """The retirements of each signing key, by its address."""
        return by_address(self.closures)

    @property
    def refusal(self) -> str:
        """The reason to give for a message that does not count."""
        if self.newest is None:
            return "its sender is not the owner, and no relay has a policy of the owner"
        return f"version {self.newest.number} of the owner's policy does not admit its sender"

    @cached_property
    def _writers(self) -> tuple[frozenset[bytes], frozenset[bytes]]:
        policy = self.newest and self.newest.document.policy
        is_list = policy and policy.writers_mode is WritersMode.ALLOWLIST
        writers = policy.writers if policy and is_list else (self.owner,)
        return (
            frozenset(each.value for each in writers if each.type is IdentityType.RAW_KEY),
            frozenset(each.value for each in writers if each.type is IdentityType.WALLET),
        )

    @cached_property
    def _listed(self) -> frozenset[bytes]:
        parts = (each for each in self.closures if isinstance(each, ClosurePart))
        return frozenset(content_id for part in parts for content_id in part.ids)


def _decoded(documents: Iterable[bytes]) -> Iterator[Document]:
    for each in documents:
        try:
            yield decode_document(each)
        except PolicyError:  # an honest relay of a later release may have other kinds
            continue


def _hands_over(version: Version) -> bool:
    return not identity_access(version.document.policy.owner, version.document.signer)


def _rank(version: Version) -> tuple[int, bool, int, bytes]:
    """Order versions, the one that counts first; two with one number as relays order them."""
    start_ms = version.document.activation_ms
    return -version.number, not _hands_over(version), start_ms, version.digest
