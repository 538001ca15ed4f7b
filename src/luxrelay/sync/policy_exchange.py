"""How two holders of policy chains bring each other up to date, without I/O.

Both sides send the same frame. For each namespace it has the digests of the sender's newest
versions, and the documents that the receiver's last frame showed it to lack. The answer leaves out
the namespaces that agree or are unknown, so the usual exchange is one small frame and an empty one.

Rivals and closures are named by short ids, and sent only to a side that asks for them. The nodes of
a retirement's list are asked for in the same way, from the root down.

Source: docs/development/peer-formats.md; retention document,
"SyncDomain::Members"; decision H21.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from luxrelay.base.proto import relay_node_pb2 as pb
from luxrelay.bus.constants import HASH_BYTES, NAMESPACE_BYTES
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.policies.closure import PARTS_MAX
from luxrelay.bus.policies.policy_chain import OPEN_MAX, RIVALS_MAX, PolicyChain, Version
from luxrelay.errors import PolicyError

POLICIES: Final = "/lux/relay/policies/1.0.0"
NAMESPACES_MAX: Final = 256
"""Most namespaces in one frame."""
DOCUMENTS_MAX: Final = 256
"""Most documents in one frame."""
FRAME_BYTES_MAX: Final = 768 * 1024
ROUNDS_MAX: Final = 32
"""Requests about one group of namespaces; the next exchange continues from there."""
_DOCUMENT_BYTES: Final = 680 * 1024
"""The bytes that a frame has for documents after the digests; nine of the largest fit."""
ID_BYTES: Final = 16
NODES_MAX: Final = 16
"""Nodes of lists that are asked for at once."""
_IDS_BYTES_MAX: Final = ID_BYTES * (RIVALS_MAX + PARTS_MAX)

Chains = Mapping[NamespaceId, PolicyChain]


class PolicyState(NamedTuple):
    """One namespace's entry in a frame."""

    namespace_id: NamespaceId
    first_version: int
    digests: tuple[bytes, ...]
    """Digests of the sender's versions from ``first_version``, its last final one, onwards."""
    documents: tuple[bytes, ...] = ()
    others: bytes = b""
    """The ids of the sender's rivals and closures."""
    wanted: bytes = b""
    other_documents: tuple[bytes, ...] = ()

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
        or sum(len(each.documents) + len(each.other_documents) for each in entries) > DOCUMENTS_MAX
        or not all(map(_is_well_formed, entries))
    ):
        raise malformed
    return [
        PolicyState(
            NamespaceId(x.namespace_id),
            x.first_version,
            (*x.digests,),
            (*x.documents,),
            x.others,
            x.wanted,
            (*x.other_documents,),
        )
        for x in entries
    ]


def _is_well_formed(entry: pb.PolicyState) -> bool:
    return (
        len(entry.namespace_id) == NAMESPACE_BYTES
        and 1 <= len(entry.digests) <= OPEN_MAX + 1
        and all(len(each) == HASH_BYTES for each in entry.digests)
        and all(
            len(each) <= _IDS_BYTES_MAX and not len(each) % ID_BYTES
            for each in (entry.others, entry.wanted)
        )
    )


def openings(chains: Chains) -> Iterator[list[PolicyState]]:
    """Yield the first request for each group of namespaces."""
    group: list[PolicyState] = []
    size = 0
    for state in map(_state, chains, chains.values(), strict=False):
        size += len(state.others) + len(state.wanted)
        if len(group) == NAMESPACES_MAX or size > _DOCUMENT_BYTES:
            yield group
            group, size = [], len(state.others) + len(state.wanted)
        group.append(state)
    if group:
        yield group


def reply(chains: Chains, received: Sequence[PolicyState]) -> list[PolicyState]:
    """Return the answer to a frame whose documents have been merged into ``chains``."""
    answers = (_answer(chains[x.namespace_id], x) for x in received if x.namespace_id in chains)
    states, size, count = [], 0, 0
    # Smallest first: a long branch that the other side keeps refusing must not starve the rest.
    for state in sorted(filter(None, answers), key=lambda each: sum(map(len, each.documents))):
        size += len(state.others) + len(state.wanted)
        if size > _DOCUMENT_BYTES:
            break  # the next exchange has room, as those before it will agree
        versions, others = state.documents, list[bytes]()
        if (
            size + sum(map(len, versions)) > _DOCUMENT_BYTES
            or count + len(versions) > DOCUMENTS_MAX
        ):
            versions = ()
        size, count = size + sum(map(len, versions)), count + len(versions)
        for each in state.other_documents:
            if size + len(each) <= _DOCUMENT_BYTES and count < DOCUMENTS_MAX:
                size, count = size + len(each), count + 1
                others.append(each)
        states.append(state._replace(documents=versions, other_documents=tuple(others)))
    return states


def _answer(chain: PolicyChain, theirs: PolicyState) -> PolicyState | None:
    """Return all that there is to say of one namespace; None if both sides agree."""
    ours, lacking = _state(theirs.namespace_id, chain), _lacking(chain, theirs)
    asked, held = _ids(theirs.wanted), {each[:ID_BYTES] for each in chain.digests}
    nodes = list(filter(None, map(chain.nodes.get, sorted(asked - held)[:NODES_MAX])))
    agrees = (ours.digests[-1], ours.others) == (theirs.digests[-1], theirs.others)
    if agrees and not (lacking or nodes or _ids(ours.wanted) - asked):
        return None
    others = [each.encode() for each in chain.others if each.digest[:ID_BYTES] in asked]
    return ours._replace(
        documents=tuple(each.encode() for each in lacking),
        wanted=b"".join(sorted(_ids(theirs.others) - held)) or ours.wanted,
        other_documents=(*others, *nodes),
    )


def _ids(joined: bytes) -> set[bytes]:
    return {joined[at : at + ID_BYTES] for at in range(0, len(joined), ID_BYTES)}


def _state(name: NamespaceId, chain: PolicyChain) -> PolicyState:
    digests = tuple(each.digest for each in chain.tail)
    others = b"".join(sorted(each.digest[:ID_BYTES] for each in chain.others))
    wanted = b"".join(each[:ID_BYTES] for each in chain.missing_nodes())
    return PolicyState(name, chain.tail[0].number, digests, others=others, wanted=wanted)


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
        if size > _DOCUMENT_BYTES - 2 * _IDS_BYTES_MAX:
            break
        found.append(version)
    return found
