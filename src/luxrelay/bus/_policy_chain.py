"""`PolicyChain`: the versions of one namespace's policy, and how two copies of them merge. Pure.

A chain begins with the documents that an operator gave, because nothing that a peer could send
proves who owns a namespace. Each further version has the next number, so that whoever passes a
chain on cannot leave one out, and is signed by the owner that the version before it names.

An owner can sign two documents with one number. `_rank` then orders the two branches in the same
way everywhere. Only versions that are not *final* are replaced. Final is everything up to the
operator's last document, up to the last change of owner (or a former owner could take the namespace
back), and all but the newest `OPEN_MAX`.

Source: LP-6411 §2.6, LP-6410 §3; decision H21.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, NamedTuple

from luxrelay._formats import check_version
from luxrelay.bus.registry import PolicyRecord, _signed_record
from luxrelay.bus.signed_policy import SignedPolicy, check_update
from luxrelay.errors import LuxRelayError, PolicyError
from luxrelay.text import parse_json
from luxrelay.wire import from_hex

OPEN_MAX: Final = 7
"""The newest versions that another branch may replace; so many and two more fit into a frame."""
VERSIONS_MAX: Final = 4096
CHAIN_BYTES_MAX: Final = 8 * 1024 * 1024
CHAINS_FOLDER: Final = "policies"
"""Where a data folder or an archive has a file for each namespace, named by its id."""
_FORMAT: Final = 1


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


@dataclass(frozen=True)
class PolicyChain:
    """The verified versions of one namespace, oldest first."""

    versions: tuple[Version, ...]
    given: int
    """How many of them the operator gave."""

    @classmethod
    def trusting(cls, records: Sequence[PolicyRecord]) -> PolicyChain:
        """Return the chain of an operator's documents, which a registry has verified."""
        return cls(tuple(Version.decode(each.document) for each in records), len(records))

    @cached_property
    def records(self) -> tuple[PolicyRecord, ...]:
        """The history for a registry."""
        return tuple(each.record for each in self.versions)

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
        return replace(self, versions=versions)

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

    def saved(self) -> str:
        """Return the text of its file."""
        documents = [each.document.hex() for each in self.records]
        return json.dumps({"version": _FORMAT, "documents": documents}, indent=0) + "\n"


def read_saved(data: bytes, where: object, error: Callable[..., LuxRelayError]) -> list[Version]:
    """Return the versions in a file of `PolicyChain.saved`; raises ``error`` if it is unusable."""
    try:
        value = parse_json(data)
        name = "the file of received policies"
        check_version(value["version"], supported=_FORMAT, name=name, where=where, error=error)
        versions = [Version.decode(from_hex(each)) for each in value["documents"]]
    except (ValueError, TypeError, KeyError, PolicyError):
        versions = []
    # Going on without the file would admit writers that the owner has removed.
    if not versions or not all(each.document.verify() for each in versions):
        raise error(
            "the file of received policies is damaged",
            where=str(where),
            hint="restore it, or delete it to fetch the versions from other relays again",
        )
    return versions


def size_of(versions: Sequence[Version]) -> int:
    """Return the bytes of their documents."""
    return sum(len(each.record.document) for each in versions)


def _check(version: Version, previous: Version) -> None:
    new, old, where = version.document, previous.document, f"version {version.number}"
    if (new.network, new.namespace_id) != (old.network, old.namespace_id):
        raise PolicyError(
            f"the document is for namespace {new.namespace_id.hex()} of network {new.network!r}",
            where=where,
            hint=f"sign it for {old.namespace_id.hex()} of {old.network!r}",
        )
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
