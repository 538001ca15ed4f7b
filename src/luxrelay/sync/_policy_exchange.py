"""How two holders of policy chains bring each other up to date, without I/O.

Both sides send the same frame. For each namespace it has the digests of the sender's newest
versions, and the documents that the receiver's last frame showed it to lack. The answer leaves out
the namespaces that agree or are unknown, so the usual exchange is one small frame and an empty one.

Source: docs/reference/wire-formats.md; retention document, "SyncDomain::Members"; decision H21.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from luxrelay._proto import relay_node_pb2 as pb
from luxrelay.bus._policy_chain import OPEN_MAX, PolicyChain, Version, size_of
from luxrelay.bus.constants import HASH_BYTES, NAMESPACE_BYTES
from luxrelay.bus.header import NamespaceId
from luxrelay.errors import PolicyError

POLICIES: Final = "/lux/relay/policies/1.0.0"
NAMESPACES_MAX: Final = 256
"""In one frame."""
DOCUMENTS_MAX: Final = 256
"""In one frame."""
FRAME_BYTES_MAX: Final = 768 * 1024
ROUNDS_MAX: Final = 32
"""Requests about one group of namespaces; the next exchange continues from there."""
_DOCUMENT_BYTES: Final = 680 * 1024
"""What a frame has left beside the digests: nine of the largest documents fit."""

Chains = Mapping[NamespaceId, PolicyChain]


class PolicyState(NamedTuple):
    """What a frame says of one namespace."""

    namespace_id: NamespaceId
    first_version: int
    digests: tuple[bytes, ...]
    """Of the sender's versions from ``first_version``, its last final one, to its newest."""
    documents: tuple[bytes, ...] = ()

    @property
    def newest(self) -> int:
        """The number of the sender's newest version."""
        return self.first_version + len(self.digests) - 1


def encode(states: Iterable[PolicyState]) -> bytes:
    """Return a frame."""
    entries = (pb.PolicyState(**each._asdict()) for each in states)
    return pb.PolicyExchange(format=1, namespaces=entries).SerializeToString()


def decode(data: bytes) -> list[PolicyState]:
    """Parse a frame, but not its documents; raises only `PolicyError`."""
    malformed = PolicyError("the frame is malformed or over a limit", where="policy exchange")
    if len(data) > FRAME_BYTES_MAX:
        raise malformed
    try:
        frame = pb.PolicyExchange.FromString(data)
    except DecodeError:
        raise malformed from None
    entries = frame.namespaces
    if (
        frame.format != 1
        or len(entries) > NAMESPACES_MAX
        or len({each.namespace_id for each in entries}) < len(entries)
        or sum(len(each.documents) for each in entries) > DOCUMENTS_MAX
        or not all(map(_is_well_formed, entries))
    ):
        raise malformed
    return [
        PolicyState(NamespaceId(x.namespace_id), x.first_version, (*x.digests,), (*x.documents,))
        for x in entries
    ]


def _is_well_formed(entry: pb.PolicyState) -> bool:
    return (
        len(entry.namespace_id) == NAMESPACE_BYTES
        and 1 <= len(entry.digests) <= OPEN_MAX + 1
        and all(len(each) == HASH_BYTES for each in entry.digests)
    )


def openings(chains: Chains) -> Iterator[list[PolicyState]]:
    """Yield the first request for each group of namespaces."""
    states = [_state(name, chain) for name, chain in chains.items()]
    for first in range(0, len(states), NAMESPACES_MAX):
        yield states[first : first + NAMESPACES_MAX]


def reply(chains: Chains, received: Sequence[PolicyState]) -> list[PolicyState]:
    """Return the answer to a frame whose documents have been merged into ``chains``."""
    differing = []
    for theirs in received:
        if (chain := chains.get(theirs.namespace_id)) is not None:
            ours, lacking = _state(theirs.namespace_id, chain), _lacking(chain, theirs)
            if lacking or ours.digests[-1] != theirs.digests[-1]:
                differing.append((ours, lacking))
    states, size, count = [], 0, 0
    # Smallest first: a long branch that the other side keeps refusing must not starve the rest.
    for ours, lacking in sorted(differing, key=lambda each: size_of(each[1])):
        size, count = size + size_of(lacking), count + len(lacking)
        sent = lacking if size <= _DOCUMENT_BYTES and count <= DOCUMENTS_MAX else []
        states.append(ours._replace(documents=tuple(each.record.document for each in sent)))
    return states


def _state(name: NamespaceId, chain: PolicyChain) -> PolicyState:
    return PolicyState(name, chain.tail[0].number, tuple(each.digest for each in chain.tail))


def _lacking(chain: PolicyChain, theirs: PolicyState) -> list[Version]:
    """Return our versions from the first that the other side does not have, as many as fit."""
    number, held = theirs.first_version, chain.by_number
    for digest in theirs.digests:
        if number in held and held[number].digest != digest:
            break
        number += 1
    found: list[Version] = []
    size = 0
    while len(found) < DOCUMENTS_MAX and (version := held.get(number + len(found))):
        size += len(version.record.document)
        if size > _DOCUMENT_BYTES:
            break
        found.append(version)
    return found
