"""Archive checks beyond the message bytes: signing mode and policy history. Pure.

Theory of operation
-------------------
*Decides* what the tables say of the verdict of `bus.rules.validity`, which relays use too.
*Does not know* batches, tables, relays.
A header names its policy by hash. When the namespace's history is known, or that of a namespace
whose lane it is (J6), that decides. When the hash is that of the open policy which every node
derives, that one does. Otherwise the message stands, with the verdict UNCHECKABLE: it is valid by
itself.
*Bounds*: as many policies as the registry holds; the hash of the open policy of
``REMEMBERED_MAX`` namespaces; ``LANES_MAX`` lanes.
*Deviations*: balances, providers, rates and the ±30 s of live messages are admission, which is the
relays' business.

Source: LP-6411 §3.2, LP-6410 §4; decisions H3(e), H14, H19, H20, J2, J6, P39.

Does no I/O.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple

from luxrelay.bus import Code, MsgHeader, NamespaceId, lane
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.bus.policies.authorization import Access, authorize_write
from luxrelay.bus.policies.registry import PolicyRegistry, RegistryConfig
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import NamespacePolicy, RetentionClass, default_policy_hash
from luxrelay.bus.rules.validity import UNKNOWN_POLICY, PolicyHistory, judge, judge_fee

CODE_EPHEMERAL: Final = -2
"""``CHECKED.code`` of a valid message that is never archived because its class is Ephemeral."""
CODE_ERASED: Final = -3
"""``CHECKED.code`` of a row, valid or not, that is erased."""
PASSED_CODES: Final = (CODE_EPHEMERAL, CODE_ERASED)
"""Rows with these codes are not archived; the table ``passed`` keeps only their sequences."""
REMEMBERED_MAX: Final = 65_536
"""Namespaces whose open policy's hash is kept, 0.2 KiB each."""
LANES_MAX: Final = 4096
"""Lanes kept; the key that one is derived from has 2,593 bytes at most."""


class RuleOutcome(NamedTuple):
    """The result of checking a row: code 0 for a valid message, else the refusal and its reason."""

    code: int
    reason: str


GOOD: Final = RuleOutcome(0, "")
NO_SUCH_VERSION: Final = UNKNOWN_POLICY.reason


class Judgement(NamedTuple):
    """The policy's verdict on a message, with the version and retention class to store."""

    outcome: RuleOutcome
    verdict: int = 0
    version: int | None = None
    retention: int | None = None


UNKNOWN: Final = Judgement(GOOD, int(Code.UNCHECKABLE))
"""The judgement of a message whose policy the archive does not know."""
_OPEN: Final = Judgement(GOOD, 0, 1, int(RetentionClass.STANDARD))


@lru_cache(maxsize=LANES_MAX)
def lane_of(parent: bytes, key: bytes) -> NamespaceId | None:
    """Return the lane of a key under a parent; None when the parent is no namespace."""
    return lane(NamespaceId(parent), key) if len(parent) == NAMESPACE_BYTES else None


@dataclass(slots=True)
class ArchiveRules:
    """The network, policies and erasures by which a run checks rows; pickled to executors."""

    network: str | None = None
    """Name of the network whose signatures are bound (H3e); None for LP-6411's own."""
    registry: PolicyRegistry = field(default_factory=PolicyRegistry)
    """Histories of policies."""
    parents: tuple[NamespaceId, ...] = ()
    """Namespaces whose history the registry holds."""
    erased: frozenset[bytes] = frozenset()
    """Addresses of erased senders; the code that opens the archive fills them in."""
    _remembered: dict[bytes, bytes] = field(default_factory=dict)
    _unfetched: dict[str, str] = field(default_factory=dict)
    """Relays that may have versions which the registry lacks, each with the reason."""
    _histories: dict[NamespaceId, PolicyHistory] = field(default_factory=dict)
    """Histories that include the relays' documents; they take precedence over the registry."""
    _erasures: Erasures = field(default_factory=Erasures, compare=False)
    """All that is erased, with its dead letters; filled in like ``erased``."""

    @classmethod
    def of(
        cls, documents: Iterable[SignedPolicy], *, network: str | None = None, bound: bool = False
    ) -> ArchiveRules:
        """Return the rules of a network and its policies.

        Args:
            documents: Signed policies; of each namespace its versions in rising order.
            network: Name of the network that the documents name; ``devnet`` when not given.
            bound: Signatures of this network are bound.

        Raises:
            PolicyError: a document does not check, or does not follow the one before it.

        """
        registry = PolicyRegistry(RegistryConfig(network=network or "devnet"))
        parents: dict[NamespaceId, None] = {}
        for document in documents:
            namespace = document.namespace_id
            if namespace in parents:
                registry.update(document)
            else:
                registry.register(document, reserved=True)
            parents[namespace] = None
        return cls(network if bound else None, registry, tuple(parents))

    @property
    def has_no_history(self) -> bool:
        """Whether `judge` depends only on namespace, key, policy hash and parent."""
        return not self.parents

    def judge(  # noqa: PLR0917  # a header's fields in the order of the wire, once a header
        self,
        header: bytes,
        namespace: bytes,
        seq: int,
        timestamp: int,
        key: bytes,
        policy: bytes,
        claimed_parent: bytes | None = None,
    ) -> Judgement:
        """Judge a header, whose signature is verified, by the policy in force.

        Args:
            header: The header's bytes.
            namespace: The header's namespace.
            seq: The header's sequence.
            timestamp: Its timestamp, ms.
            key: Its key field.
            policy: The policy hash it binds to.
            claimed_parent: The parent that the relay named; believed when the derivation holds.
        """
        del seq, timestamp  # the header has them
        parent = self._parent(NamespaceId(namespace), key)
        if parent is None:
            if self._is_open(namespace, policy) or self._is_open_lane(
                namespace, key, policy, claimed_parent
            ):
                return _OPEN
            return UNKNOWN
        decoded, history = MsgHeader.decode(header), self._history(parent)
        verdict, named, _ = judge(decoded, history)
        if not verdict.accepted or not (verdict := judge_fee(decoded, history)).accepted:
            return Judgement(RuleOutcome(int(verdict.code), verdict.reason))
        return _OPEN if named is None else _kept(named, decoded)

    def passed_over(self, namespace: NamespaceId, parent: NamespaceId) -> bool:
        """Return True when nothing of a namespace is archived: every policy of it is Ephemeral.

        Args:
            namespace: The namespace.
            parent: Whose lane a relay says it is, or itself.

        """
        history = self._history(namespace if self.registry.history(namespace) else parent)
        records = (*history.records, *history.rivals)
        classes = {record.policy.retention_class for record in records}
        # Version 0 is Standard.
        was_open = history.default_hash is not None and history.was_in_force(None, 1, 0)
        return classes == {RetentionClass.EPHEMERAL} and not was_open

    def _history(self, parent: NamespaceId) -> PolicyHistory:
        if (found := self._histories.get(parent)) is not None:
            return found
        config = self.registry._config  # noqa: SLF001
        records = self.registry.history(parent)
        network = config.network if records and records[0].document else ""
        return PolicyHistory(parent, records, network=network, grace_ms=config.grace_ms)

    def _parent(self, namespace: NamespaceId, key: bytes) -> NamespaceId | None:
        if not self.parents:
            return None
        if self.registry.history(namespace):
            return namespace
        return next((parent for parent in self.parents if lane_of(parent, key) == namespace), None)

    def _is_open_lane(
        self, namespace: bytes, key: bytes, policy: bytes, claimed_parent: bytes | None
    ) -> bool:
        if (
            claimed_parent is None
            or claimed_parent == namespace
            or len(claimed_parent) != NAMESPACE_BYTES
        ):
            return False
        return self._is_open(claimed_parent, policy) and lane_of(claimed_parent, key) == namespace

    def _is_open(self, namespace: bytes, policy: bytes) -> bool:
        remembered = self._remembered
        if namespace not in remembered:
            if len(remembered) >= REMEMBERED_MAX:
                remembered.clear()
            remembered[namespace] = default_policy_hash(namespace)
        return remembered[namespace] == policy


def _kept(policy: NamespacePolicy, header: MsgHeader) -> Judgement:
    retention = int(policy.retention_class)
    if retention == RetentionClass.EPHEMERAL:
        passed = RuleOutcome(CODE_EPHEMERAL, "messages of this retention class are not archived")
        return Judgement(passed, 0, policy.version, retention)
    verdict = 0 if authorize_write(header, policy) is Access.ALLOWED else int(Code.UNCHECKABLE)
    return Judgement(GOOD, verdict, policy.version, retention)
