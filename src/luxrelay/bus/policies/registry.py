"""Which policy was in force when: history, grace, and where policies come from.

*Decides* which policies a header of a namespace may bind to, given its sequence and timestamp. It
does not know chains, files or clocks. A namespace's history is a tuple of records in ascending
version. A change replaces the tuple, so readers on other threads see either the old or the new
history. Only one caller at a time may make changes.
*Rule*: a record is active for (seq, ms) from its activation on, and the newest active one is in
force. An earlier one is also accepted until ``grace_ms`` after it was replaced. Lanes have their
own sequences, so for them only the time counts.
*Sources*: a signed document whose namespace id proves its owner (`create`), one that the operator
trusts (`register`), a policy without an owner who could sign (`pin`), a resolver, or a
`DocumentShelf`, which stores documents across restarts. A document from a shelf is verified again.
*Bounds*: ``namespaces_max``, ``history_max`` (the oldest record is dropped), one resolver call for
each miss. A resolver must answer from memory, because it is called for every message of an unknown
namespace.

Source: LP-6410 §2, LP-6411 §2.6; decisions H19, H20, H21, S2.
"""

from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from struct import Struct
from typing import Final, Protocol

from luxrelay.base.parsing.wire import ByteReader
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.namespace import RESERVED_FIRST_BYTES, is_reserved, namespace_id
from luxrelay.bus.policies.authorization import IdentityCheck
from luxrelay.bus.policies.signed_policy import SignedPolicy, check_first, check_update
from luxrelay.bus.policy import IdentityType, NamespacePolicy, default_policy
from luxrelay.errors import BusArgumentError, PolicyError

_U32: Final = Struct(">I")


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryConfig:
    """Limits and times of a registry."""

    network: str = "devnet"
    """Documents of another network are refused."""
    grace_ms: int = 60_000
    """How long the previous policy is admitted after a change, milliseconds; 0 for not at all."""
    namespaces_max: int = 65_536
    """Most namespaces held in memory."""
    history_max: int = 64
    """Most policies kept of one namespace."""
    reserved: frozenset[int] = RESERVED_FIRST_BYTES
    """First bytes that `create` refuses (S3)."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        if self.grace_ms < 0 or self.namespaces_max < 1 or self.history_max < 1:
            raise BusArgumentError(
                "limits must be at least 1, the grace period at least 0", where="RegistryConfig"
            )


@dataclass(frozen=True, slots=True)
class PolicyRecord:
    """A policy and its activation."""

    policy: NamespacePolicy
    """The rules."""
    policy_hash: bytes
    """The hash by which headers refer to the policy, 32 bytes."""
    activation_seq: int = 0
    """The first sequence of the namespace to which it applies."""
    activation_ms: int = 0
    """The first header timestamp to which it applies, in milliseconds."""
    document: bytes = b""
    """The signed document it came in; empty for a pinned policy."""


class PolicyResolver(Protocol):
    """An external source of policies: a chain, a rule, another service."""

    def resolve(self, namespace_id: NamespaceId) -> Sequence[PolicyRecord]:
        """Return the namespace's history in rising version, or nothing; answers from memory."""


class DocumentShelf(Protocol):
    """Stores signed documents across restarts."""

    def get(self, namespace_id: NamespaceId) -> Sequence[bytes]:
        """Return the documents of a namespace, oldest first; empty when there are none."""

    def put(self, namespace_id: NamespaceId, documents: Sequence[bytes]) -> None:
        """Replace the documents of a namespace; durable when it returns."""


class DefaultPolicies:
    """Resolves chosen namespaces to the open policy, which is the same on every node."""

    def __init__(self, namespaces: Iterable[NamespaceId]) -> None:
        """Answer for these namespaces and for no others."""
        self._records = {ns: (record_of(default_policy(ns)),) for ns in namespaces}

    def resolve(self, namespace_id: NamespaceId) -> Sequence[PolicyRecord]:
        """Return the default policy of a chosen namespace."""
        return self._records.get(namespace_id, ())


class MappingShelf:
    """A `DocumentShelf` on a mapping of bytes to bytes, such as a column of a key-value store.

    One value a namespace: u32 length ‖ document, repeated.
    """

    def __init__(self, rows: MutableMapping[bytes, bytes], prefix: bytes = b"policy/") -> None:
        """Keep documents under ``prefix`` ‖ namespace id."""
        self._rows = rows
        self._prefix = prefix

    def get(self, namespace_id: NamespaceId) -> Sequence[bytes]:
        """Return the documents of a namespace, oldest first."""
        value = self._rows.get(self._prefix + namespace_id, b"")
        reader = ByteReader(value, PolicyError, "policy shelf")
        found = []
        while reader.offset < len(value):
            found.append(reader.take(reader.u32()))
        return found

    def put(self, namespace_id: NamespaceId, documents: Sequence[bytes]) -> None:
        """Replace the documents of a namespace."""
        joined = b"".join(_U32.pack(len(document)) + document for document in documents)
        self._rows[self._prefix + namespace_id] = joined


class PolicyRegistry:
    """The policies that a relay knows; any thread may read, one at a time may change them."""

    def __init__(
        self,
        config: RegistryConfig | None = None,
        *,
        resolvers: Sequence[PolicyResolver] = (),
        shelf: DocumentShelf | None = None,
        identities: IdentityCheck | None = None,
    ) -> None:
        """Start empty; policies not in memory are looked up in ``shelf``, then in the resolvers."""
        self._config = config or RegistryConfig()
        self._resolvers = tuple(resolvers)
        self._shelf = shelf
        self._identities = identities
        self._held: dict[NamespaceId, tuple[PolicyRecord, ...]] = {}
        self._cached: dict[NamespaceId, tuple[PolicyRecord, ...]] = {}

    def history(self, namespace_id: NamespaceId) -> tuple[PolicyRecord, ...]:
        """Return all kept policies of a namespace, oldest first; empty when it is unknown.

        Raises:
            PolicyError: a stored document is invalid.
        """
        known = self._held.get(namespace_id) or self._cached.get(namespace_id)
        if known:
            return known
        if self._shelf is not None:
            found = self._from_shelf(namespace_id, self._shelf)
            if found:
                self._cache(namespace_id, found)
                return found
        for resolver in self._resolvers:
            resolved = tuple(resolver.resolve(namespace_id))
            if resolved:
                return resolved[-self._config.history_max :]
        return ()

    def in_force(
        self, namespace_id: NamespaceId, seq: int | None, timestamp: int
    ) -> tuple[PolicyRecord, ...]:
        """Return what a header may bind to, the policy in force first; empty when unknown.

        An activation by sequence alone has no grace period; to get one, the owner must give a time.

        Args:
            namespace_id: The namespace, for a lane its parent.
            seq: The header's sequence; None for a lane.
            timestamp: The header's timestamp, milliseconds; on gossip and in history alike, so
                that every node finds the same policy for the same header.

        Source: LP-6411 §2.6; H19; 11-24.

        """
        config = self._config
        history = self.history(namespace_id)
        return _in_force(history, seq, timestamp, config.grace_ms, config.history_max)

    def create(self, document: SignedPolicy, salt: bytes, block: int) -> PolicyRecord:
        """Add the first document of a namespace whose id proves its owner (LP-6410 §2).

        Raises:
            PolicyError: the id is known, reserved, or not derived from the owner, salt and block;
                or the document is invalid.
        """
        owner = document.policy.owner
        if owner.type is not IdentityType.WALLET:
            raise PolicyError("a standard id is derived from a wallet", where="registry")
        try:
            expected = namespace_id(owner.value, salt, block)
        except BusArgumentError as error:
            raise PolicyError(error.what, where="registry") from error
        if expected != document.namespace_id:
            raise PolicyError("the id does not come from owner, salt and block", where="registry")
        return self.register(document)

    def register(self, document: SignedPolicy, *, reserved: bool = False) -> PolicyRecord:
        """Add the first document of a namespace that the caller trusts, such as a derived one.

        Args:
            document: Signed by the owner it names.
            reserved: True admits an id in a reserved range: derived ids, which have no salt to
                change, and those an operator lists by hand.

        Raises:
            PolicyError: the id is known or reserved, or the document is invalid.
        """
        namespace = document.namespace_id
        if not reserved and is_reserved(namespace, self._config.reserved):
            raise PolicyError(
                "the id is in a reserved range",
                where=f"namespace {namespace.hex()}",
                hint="create it with another salt",
            )
        if self.history(namespace):
            raise PolicyError("the namespace is already known", where=namespace.hex())
        self._check_network(document)
        check_first(document, self._identities)
        return self._take(namespace, (), document)

    def update(self, document: SignedPolicy) -> PolicyRecord:
        """Apply a document that changes a known namespace or transfers it to another owner.

        Raises:
            PolicyError: the namespace is unknown, the version does not increase, the encryption
                mode changes, the signer is not the present owner, or the signature is invalid.
        """
        history = self.history(document.namespace_id)
        if not history:
            raise PolicyError("the namespace is unknown", where=document.namespace_id.hex())
        self._check_network(document)
        latest = history[-1]
        check_update(
            document,
            latest.policy,
            (latest.activation_seq, latest.activation_ms),
            self._identities,
        )
        return self._take(document.namespace_id, history, document)

    def pin(self, namespace_id: NamespaceId, policy: NamespacePolicy) -> PolicyRecord:
        """Add an unsigned policy that the caller trusts, such as the default one.

        Raises:
            PolicyError: the namespace is known already or the registry is full.
        """
        if self.history(namespace_id):
            raise PolicyError("the namespace is already known", where=namespace_id.hex())
        record = record_of(policy)
        self._hold(namespace_id, (record,))
        return record

    def _check_network(self, document: SignedPolicy) -> None:
        if document.network != self._config.network:
            raise PolicyError(
                f"a document of network {document.network!r}, not {self._config.network!r}",
                where="signed policy",
            )

    def _take(
        self,
        namespace: NamespaceId,
        history: tuple[PolicyRecord, ...],
        document: SignedPolicy,
    ) -> PolicyRecord:
        record = _signed_record(document)
        kept = (*history, record)[-self._config.history_max :]
        if self._shelf is None or namespace in self._held:
            self._hold(namespace, kept)
        else:
            self._shelf.put(namespace, [entry.document for entry in kept if entry.document])
            self._cache(namespace, kept)
        return record

    def _hold(self, namespace: NamespaceId, history: tuple[PolicyRecord, ...]) -> None:
        # Policies that exist only in memory are never evicted, so refuse a further namespace.
        if namespace not in self._held and len(self._held) >= self._config.namespaces_max:
            raise PolicyError(
                f"the registry is full at {self._config.namespaces_max} namespaces",
                where="registry",
                hint="raise namespaces_max",
            )
        self._held[namespace] = history

    def _cache(self, namespace: NamespaceId, history: tuple[PolicyRecord, ...]) -> None:
        if len(self._cached) >= self._config.namespaces_max:
            self._cached = {}  # the shelf knows them; a fresh dict never disturbs a reader
        self._cached[namespace] = history

    def _from_shelf(self, namespace: NamespaceId, shelf: DocumentShelf) -> tuple[PolicyRecord, ...]:
        records: tuple[PolicyRecord, ...] = ()
        for data in shelf.get(namespace):
            document = SignedPolicy.decode(data)
            self._check_network(document)
            if document.namespace_id != namespace:
                raise PolicyError("a document of another namespace", where="policy shelf")
            if records:
                last = records[-1]
                check_update(
                    document,
                    last.policy,
                    (last.activation_seq, last.activation_ms),
                    self._identities,
                )
            elif not document.verify():
                # The signer's authority was checked on arrival; its predecessor may be gone.
                raise PolicyError("the signature does not verify", where="policy shelf")
            records = (*records, _signed_record(document))
        return records[-self._config.history_max :]


class PoliciesInForce:
    """A registry, plus policies known only by hash; replaced atomically, and thread-safe.

    Each read takes one reference to the current pair, so it sees the policies either before a
    replacement or after it.
    """

    def __init__(
        self, hashes: Mapping[NamespaceId, frozenset[bytes]], registry: PolicyRegistry
    ) -> None:
        """Start with these hashes and this registry."""
        self._current = (hashes, registry)
        self.derived: Callable[[NamespaceId], frozenset[bytes]] | None = None
        """Returns the policy hashes of a namespace that is not configured; None if there are
        none."""

    def replace(
        self, hashes: Mapping[NamespaceId, frozenset[bytes]], registry: PolicyRegistry
    ) -> None:
        """Replace the hashes and the registry."""
        self._current = (hashes, registry)

    def get(self, parent: NamespaceId, default: frozenset[bytes], /) -> frozenset[bytes]:
        """Return the policy hashes of a namespace whose policy is known only by hash."""
        found = self._current[0].get(parent)
        if found is None:
            return default if self.derived is None else self.derived(parent)
        return found

    def in_force(
        self, namespace_id: NamespaceId, seq: int | None, timestamp: int
    ) -> tuple[PolicyRecord, ...]:
        """Return what a header may bind to, the policy in force first; empty when unknown."""
        return self._current[1].in_force(namespace_id, seq, timestamp)


def _in_force(
    history: tuple[PolicyRecord, ...],
    seq: int | None,
    timestamp: int,
    grace_ms: int,
    in_grace_max: int = RegistryConfig().history_max,
) -> tuple[PolicyRecord, ...]:
    for index in range(len(history) - 1, -1, -1):
        current = history[index]
        if timestamp < current.activation_ms:
            continue
        if seq is not None and seq < current.activation_seq:
            continue
        # Each has its whole grace, or a second change would invalidate accepted messages.
        first, floor = index, max(0, index - in_grace_max)
        while first > floor and history[first].activation_ms > timestamp - grace_ms:
            first -= 1
        return history[first : index + 1][::-1]
    return ()


def record_of(policy: NamespacePolicy) -> PolicyRecord:
    """Return the record of a policy that is active from the beginning."""
    return PolicyRecord(policy, policy.policy_hash)


def _signed_record(document: SignedPolicy) -> PolicyRecord:
    return PolicyRecord(
        document.policy,
        document.policy.policy_hash,
        document.activation_seq,
        document.activation_ms,
        document.encode(),
    )
