"""`PolicyChain`: the versions of one namespace's policy, and how two copies of them merge. Pure.

A chain begins with the documents that an operator gave, because nothing that a peer could send
proves who owns a namespace. Each further version has the next number, so that whoever passes a
chain on cannot leave one out, and is signed by the owner that the version before it names.

An owner can sign two documents with one number. `_rank` then orders the two branches in the same
way everywhere. Only versions that are not *final* are replaced. Final is everything up to the
operator's last document, up to the last change of owner (or a former owner could take the namespace
back), and all but the newest `OPEN_MAX`.

Beside its versions a chain has two sets that only grow: the *rivals*, which lost after they had
started and stay valid for the messages that name them, and the *closures*: their parts, and
retirements. A former owner's signature on one of these counts only if a configured source vouches
for it: nothing in the document shows whether it was signed before the hand-over.

Source: LP-6411 §2.6, LP-6410 §3; decision H21.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final, NamedTuple

from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.policies.authorization import identity_access
from luxrelay.bus.policies.closure import PARTS_MAX, TAG_CLOSURE, ClosurePart, complete
from luxrelay.bus.policies.registry import PolicyRecord, _signed_record
from luxrelay.bus.policies.retirement import TAG_RETIREMENT, Retirement, by_address
from luxrelay.bus.policies.signed_policy import SignedPolicy, check_update
from luxrelay.bus.proofs.id_list import NO_NODES, Nodes
from luxrelay.bus.rules.validity import PolicyHistory
from luxrelay.errors import PolicyError

OPEN_MAX: Final = 7
"""How many of the newest versions another branch may replace; with two more they fit a frame."""
VERSIONS_MAX: Final = 4096
CHAIN_BYTES_MAX: Final = 8 * 1024 * 1024
RIVALS_MAX: Final = 256


class Version(NamedTuple):
    """A document with what is derived from it, because encoding a long allowlist is slow."""

    number: int
    document: SignedPolicy
    digest: bytes
    record: PolicyRecord

    @classmethod
    def decode(cls, data: bytes) -> Version:
        """Parse a signed policy without verifying it; raises `PolicyError`."""
        document = SignedPolicy.decode(data)
        return cls(document.policy.version, document, document.digest, _signed_record(document))

    def encode(self) -> bytes:
        """Return the signed document."""
        return self.record.document


Closing = ClosurePart | Retirement
"""What says which messages of former writers are valid."""
Document = Version | Closing


def decode_closing(data: bytes) -> Closing:
    """Parse a part of a closure or a retirement without verifying it; raises `PolicyError`."""
    return Retirement.decode(data) if data.startswith(TAG_RETIREMENT) else ClosurePart.decode(data)


def decode_document(data: bytes) -> Document:
    """Parse a signed document without verifying it; raises `PolicyError`."""
    is_closing = data.startswith((TAG_CLOSURE, TAG_RETIREMENT))
    return decode_closing(data) if is_closing else Version.decode(data)


def started(versions: Iterable[Version], now_ms: int) -> list[Version]:
    """Return the versions that a message may have named by now; it may be dated ahead."""
    return [each for each in versions if each.record.activation_ms <= now_ms + LIVE_TOLERANCE_MS]


@dataclass(frozen=True)
class PolicyChain:
    """The verified versions of one namespace, oldest first."""

    versions: tuple[Version, ...]
    given: int
    """How many of them the operator gave."""
    rivals: tuple[Version, ...] = ()
    closures: tuple[Closing, ...] = ()
    nodes: Nodes = field(default=NO_NODES, compare=False)
    """Has the lists that its retirements name."""

    @classmethod
    def trusting(cls, records: Sequence[PolicyRecord]) -> PolicyChain:
        """Return the chain of an operator's documents, which a registry has verified."""
        return cls(tuple(Version.decode(each.document) for each in records), len(records))

    @cached_property
    def records(self) -> tuple[PolicyRecord, ...]:
        """The history for a registry."""
        return tuple(each.record for each in self.versions)

    @cached_property
    def history(self) -> PolicyHistory:
        """The chain as a `PolicyHistory`, by which messages are validated."""
        first, hashes = self.versions[0].document, {each.policy_hash for each in self.records}
        # A closure lapses with a version that loses: the winner may have other writers.
        closing = [each for each in self.closures if each.policy_hash in hashes]
        return PolicyHistory(
            first.namespace_id,
            self.records,
            rivals=tuple(each.record for each in self.rivals),
            closures=complete(each for each in closing if isinstance(each, ClosurePart)),
            retirements=by_address(closing),
            nodes=self.nodes,
            network=first.network,
        )

    def missing_nodes(self) -> list[bytes]:
        """Return the hashes of the next few nodes that its retirements lack."""
        return self.nodes.missing([x.root for x in self.closures if isinstance(x, Retirement)])

    @cached_property
    def digests(self) -> frozenset[bytes]:
        """The digests of all documents in the chain."""
        return frozenset(each.digest for each in (*self.versions, *self.others))

    @property
    def others(self) -> tuple[Document, ...]:
        """The documents beside its versions."""
        return (*self.rivals, *self.closures)

    @cached_property
    def by_number(self) -> dict[int, Version]:
        """The versions; an operator's may skip numbers."""
        return {each.number: each for each in self.versions}

    @cached_property
    def tail(self) -> tuple[Version, ...]:
        """The last final version, and those after it."""
        final = max(self.given - 1, len(self.versions) - 1 - OPEN_MAX)
        for index in range(final + 1, len(self.versions)):
            if _changes_owner(self.versions[index - 1 : index + 1]):
                final = index
        return self.versions[final:]

    def has(self, version: Version) -> bool:
        """Whether this very document is part of the chain."""
        held = self.by_number.get(version.number)
        return held is not None and held.digest == version.digest

    def merged(self, offered: Sequence[Version]) -> PolicyChain:
        """Return the chain with these consecutive versions; itself if they are old or lose.

        Raises:
            PolicyError: one does not follow the version before it, or the chain is full.

        """
        final = self.tail[0].number
        new = (i for i, each in enumerate(offered) if each.number > final and not self.has(each))
        branch = offered[next(new, len(offered)) :]
        if not branch:
            return self
        kept = [each for each in self.versions if each.number < branch[0].number]
        theirs = [kept[-1], *branch]
        for previous, version in zip(theirs, branch, strict=False):
            _check(version, previous)
        if _rank(self.versions[len(kept) - 1 :]) <= _rank(theirs):
            return self
        versions = (*kept, *branch)
        if len(versions) > VERSIONS_MAX or size_of(versions) > CHAIN_BYTES_MAX:
            raise PolicyError(
                f"a namespace has at most {VERSIONS_MAX:,} policy versions, of "
                f"{CHAIN_BYTES_MAX >> 20} MiB together",
                where=f"version {branch[-1].number}",
                hint="give the relays a policy file that begins with a later version",
            )
        won = {each.digest for each in branch}
        rivals = tuple(each for each in self.rivals if each.digest not in won)
        return replace(self, versions=versions, rivals=rivals)

    def with_others(self, documents: Iterable[Document], *, vouched: bool) -> PolicyChain:
        """Return the chain with those of these rivals and closures that `with_other` takes."""
        chain = self
        # A rival may follow another, and a closure names a version.
        for each in sorted(
            documents, key=lambda x: x.number if isinstance(x, Version) else 1 << 16
        ):
            with suppress(PolicyError):
                chain = chain.with_other(each, vouched=vouched)
        return chain

    def with_other(self, document: Document, *, vouched: bool) -> PolicyChain:
        """Return the chain with a document beside its versions; itself if it has that.

        Raises:
            PolicyError: no owner has signed it for this namespace, or there are too many.

        """
        if document.digest in self.digests:
            return self
        signed = document.document if isinstance(document, Version) else document
        where = f"version {document.number}" if isinstance(document, Version) else "closure"
        _check_scope(signed, self.versions[0].document, where)
        owners = (*self.versions, *self.rivals) if vouched else self.versions[-1:]
        if not any(identity_access(x.document.policy.owner, signed.signer) for x in owners):
            hint = f"the owner in version {self.versions[-1].number} must sign it"
            raise PolicyError("the signer is not the owner", where=where, hint=hint)
        if not signed.verify():
            raise PolicyError("the signature does not verify", where=where)
        if isinstance(document, Version):
            rivals = (*self.rivals, document)
            if len(rivals) > RIVALS_MAX or size_of(rivals) > CHAIN_BYTES_MAX:
                raise PolicyError(f"a namespace has at most {RIVALS_MAX} rivals", where=where)
            return replace(self, rivals=rivals)
        named = [x.policy for x in self.records if x.policy_hash == document.policy_hash]
        later = (x.policy for x in self.records if named and x.policy.version >= named[0].version)
        if not any(identity_access(each.owner, document.signer) for each in later):
            raise PolicyError("it names no version of its signer's time", where=where)
        if len(self.closures) >= PARTS_MAX:
            what = f"the closures of a namespace have at most {PARTS_MAX} parts together"
            raise PolicyError(what, where=where, hint="the closures so far stay in force")
        return replace(self, closures=(*self.closures, document))

    def conflicts(self) -> list[Version]:
        """Return the rivals with other rules that no later version has settled."""
        newest = self.versions[-1]
        return [
            each
            for each in self.rivals
            if (winner := self.by_number.get(each.number)) is not None
            and winner.record.policy_hash != each.record.policy_hash
            and (winner is newest or each.record.activation_ms > newest.record.activation_ms)
        ]

    def is_disputed_by(self, version: Version) -> bool:
        """Whether the owner of the time has signed this in place of the last final version."""
        previous = self.by_number.get(version.number - 1)
        if previous is None or version.number != self.tail[0].number or self.has(version):
            return False
        try:
            _check(version, previous)
        except PolicyError:
            return False
        return True


def size_of(versions: Sequence[Version]) -> int:
    """Return the bytes of their documents."""
    return sum(len(each.record.document) for each in versions)


def _check_scope(new: SignedPolicy | Closing, old: SignedPolicy, where: str) -> None:
    if (new.network, new.namespace_id) != (old.network, old.namespace_id):
        raise PolicyError(
            f"the document is for namespace {new.namespace_id.hex()} of network {new.network!r}",
            where=where,
            hint=f"sign it for {old.namespace_id.hex()} of {old.network!r}",
        )


def _check(version: Version, previous: Version) -> None:
    new, old, where = version.document, previous.document, f"version {version.number}"
    _check_scope(new, old, where)
    if version.number != previous.number + 1:
        raise PolicyError(
            f"version {previous.number + 1} must follow version {previous.number}",
            where=where,
            hint="number versions consecutively, and publish the missing ones first",
        )
    try:
        check_update(new, old.policy, (old.activation_seq, old.activation_ms))
    except PolicyError as error:
        hint = (
            f"the owner in version {previous.number} must sign it, with the same encryptionMode "
            f"and no start before {old.activation_ms} ms or sequence {old.activation_seq}"
        )
        raise PolicyError(error.what, where=where, hint=hint) from error


def _changes_owner(versions: Sequence[Version]) -> bool:
    return len({each.document.policy.owner for each in versions}) > 1


def _rank(branch: Sequence[Version]) -> tuple[bool, int, list[tuple[int, bytes]]]:
    """Order branches that begin with their last common version; the lowest wins.

    The longer one wins so that a replay undoes nothing, and the earlier start so that an owner can
    replace a version that is scheduled too late.
    """
    starts = [(each.document.activation_ms, each.digest) for each in branch]
    return not _changes_owner(branch), -len(branch), starts
