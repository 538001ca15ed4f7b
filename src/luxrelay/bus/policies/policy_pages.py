"""The documents of a `PolicyChain` that an `OwnerPolicy` needs, in pages. Pure.

They are the hand-overs and the newest version, and then the closures. For each of the two lists a
cursor has the number of documents that were sent, and their hash. A list that has changed below the
cursor begins again, so a reader polls with its last cursor, and usually gets nothing.
`node_cursor` asks for one node of a retirement's list instead.
"""

import hashlib
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple

from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.policies.policy_chain import Document, PolicyChain
from luxrelay.errors import PolicyError

_MARK_BYTES: Final = 18
_NODE: Final = b"\xff\xff"
"""No list has this many documents."""
DOCUMENTS_MAX: Final = 256
PAGE_BYTES_MAX: Final = 512 * 1024
PAGES_MAX: Final = 80
"""More pages than the largest chain has."""


class PolicyPage(NamedTuple):
    """Signed documents, none of them verified."""

    documents: Sequence[bytes]
    cursor: bytes
    """Asks for the next page, and after the last one for what is added later."""
    has_more: bool


class PolicySource(NamedTuple):
    """What a server needs to serve pages."""

    network: str
    chains: Callable[[], Mapping[NamespaceId, PolicyChain]]
    followed: Container[NamespaceId]


def node_cursor(name: bytes) -> bytes:
    """Return the cursor of the page that has only the node with a hash, if the relay has it."""
    return _NODE + name


def page_of(chain: PolicyChain | None, cursor: bytes) -> PolicyPage:
    """Return the documents after a cursor; one that is not known counts as the beginning."""
    if chain is None:
        return PolicyPage((), b"", has_more=False)
    if cursor.startswith(_NODE):
        node = chain.nodes.get(cursor.removeprefix(_NODE))
        return PolicyPage([node] if node else [], b"", has_more=False)
    documents: list[bytes] = []
    marks, size, has_more = b"", 0, False
    for listed in (_deciding_versions(chain), chain.closures):
        mark = cursor[len(marks) :][:_MARK_BYTES]
        sent = int.from_bytes(mark[:2])
        sent = sent if mark == _mark(listed[:sent]) else 0
        while sent < len(listed) and not has_more:
            size += len(encoded := listed[sent].encode())
            if not (has_more := size > PAGE_BYTES_MAX or len(documents) == DOCUMENTS_MAX):
                documents.append(encoded)
                sent += 1
        marks += _mark(listed[:sent])
    return PolicyPage(documents, marks, has_more)


def _deciding_versions(chain: PolicyChain) -> Sequence[Document]:
    *earlier, newest = chain.versions
    changes = (b for a, b in pairwise(earlier) if a.record.policy.owner != b.record.policy.owner)
    return [*changes, *_with_lost_keys(chain), newest]


def _with_lost_keys(chain: PolicyChain) -> list[Document]:
    """Return the rivals with a topic key that the newest version lacks.

    A reader would otherwise take the records for such a key for damaged ones, and pass them.
    """
    with suppress(PolicyError):  # of a malformed keyring
        if chain.rivals and (newest := Keyring.of(chain.records[-1].policy)):
            keyrings = ((each, Keyring.of(each.record.policy)) for each in chain.rivals)
            return [each for each, own in keyrings if own and own.keys.keys() - newest.keys.keys()]
    return []


def _mark(sent: Sequence[Document]) -> bytes:
    digest = hashlib.sha3_256(b"".join(each.digest for each in sent)).digest()
    return (len(sent).to_bytes(2) + digest)[:_MARK_BYTES]
