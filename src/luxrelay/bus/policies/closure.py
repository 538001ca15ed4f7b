"""Closures: an owner's signed list of what removed writers had published before their removal.

    ClosureV1 := "lux.closure.v1" ‖ networkLen u8 ‖ network ‖ namespaceId 20 ‖ policyHash 32
                 ‖ since u64 (ms) ‖ listHash 32 ‖ index u16 ‖ count u16
                 ‖ floorCount u16 ‖ (namespaceId 20 ‖ seq u64)… ‖ idCount u16 ‖ content id 32…
                 ‖ keyLen u16 ‖ key field ‖ signatureLen u16 ‖ signature

It lists content ids and not last sequences, because a writer can sign another content for an old
sequence. A long list is split into ``count`` parts, and counts only once all of them are there:
otherwise a relay that has some would refuse the messages that the others list.

Source: vectors/owners/FORMAT.md.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.base.parsing.wire import ByteReader
from luxrelay.bus.constants import HASH_BYTES, NAMESPACE_BYTES
from luxrelay.bus.fees.fee import network_bytes, verify_digest
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.policies.signed_policy import MAX_DOCUMENT_BYTES, NETWORK_PATTERN
from luxrelay.errors import PolicyError

TAG_CLOSURE: Final = b"lux.closure.v1"
ENTRIES_MAX: Final = 2000
"""Floors and ids of one part, which is then no longer than a signed policy."""
PARTS_MAX: Final = 256
"""Most parts in all closures of one namespace together."""

_HEAD: Final = Struct(">20s32sQ32sHH")
_FLOOR: Final = Struct(">20sQ")
_U16: Final = Struct(">H")


def parts_for(entries: int) -> int:
    """Return the number of parts of a closure with a number of floors and ids."""
    return max(1, -(-entries // ENTRIES_MAX))


class Closure(NamedTuple):
    """A complete closure, assembled from its signed parts."""

    policy_hash: bytes
    """The policy version whose writers may continue; the lanes of all other senders are closed."""
    since_ms: int
    """Messages dated earlier had expired at the relays, and could not be listed."""
    floors: Mapping[bytes, int]
    """Nor could those of a lane up to this sequence, which the relays had evicted."""
    listed: frozenset[bytes]
    """Content ids."""

    @property
    def part_count(self) -> int:
        """How many parts `sign` makes of it."""
        return parts_for(len(self.floors) + len(self.listed))

    def sign(self, key: SigningKey, network: str, namespace_id: NamespaceId) -> list[ClosurePart]:
        """Return the signed parts; raises `PolicyError` if there are too many."""
        floors, ids = sorted(self.floors.items()), sorted(self.listed)
        starts = range(0, self.part_count * ENTRIES_MAX, ENTRIES_MAX)
        if len(starts) > PARTS_MAX:
            raise PolicyError(
                f"the lanes have {len(ids):,} messages, and closures list at most "
                f"{PARTS_MAX * ENTRIES_MAX:,}",
                where="closure",
                hint="close the lanes when more of their messages have expired",
            )
        list_hash = hashlib.sha3_256(b"".join([*(_FLOOR.pack(*x) for x in floors), *ids])).digest()
        parts = []
        for index, first in enumerate(starts):
            last = first + ENTRIES_MAX
            part = ClosurePart(
                network=network,
                namespace_id=namespace_id,
                policy_hash=self.policy_hash,
                since_ms=self.since_ms,
                list_hash=list_hash,
                index=index,
                count=len(starts),
                floors=tuple(floors[first:last]),
                ids=tuple(ids[max(0, first - len(floors)) : max(0, last - len(floors))]),
                signer=key.public_field,
            )
            parts.append(replace(part, signature=key.sign(part.digest)))
        return parts


@dataclass(frozen=True, kw_only=True)
class ClosurePart:
    """One signed document of a `Closure`."""

    network: str
    namespace_id: NamespaceId
    policy_hash: bytes
    since_ms: int
    list_hash: bytes
    """Tells the parts of two closures apart."""
    index: int
    count: int
    floors: tuple[tuple[bytes, int], ...]
    ids: tuple[bytes, ...]
    signer: bytes
    signature: bytes = b""

    @cached_property
    def digest(self) -> bytes:
        """SHA3-256 of everything before the signature's length: what the owner signs."""
        return hashlib.sha3_256(self._signed_bytes()).digest()

    def encode(self) -> bytes:
        """Return the canonical encoding."""
        return self._signed_bytes() + _U16.pack(len(self.signature)) + self.signature

    def _signed_bytes(self) -> bytes:
        head = self.namespace_id, self.policy_hash, self.since_ms, self.list_hash
        return b"".join(
            (
                TAG_CLOSURE,
                network_bytes(self.network),
                _HEAD.pack(*head, self.index, self.count),
                _U16.pack(len(self.floors)),
                *(_FLOOR.pack(*each) for each in self.floors),
                _U16.pack(len(self.ids)),
                *self.ids,
                _U16.pack(len(self.signer)),
                self.signer,
            )
        )

    def verify(self) -> bool:
        """Return whether ``signer`` made the signature; the signer's authority is not checked."""
        return verify_digest(self.signer, self.digest, self.signature)

    @classmethod
    def decode(cls, data: bytes) -> ClosurePart:
        """Parse a part without verifying it; raises only `PolicyError`."""
        reader = ByteReader(bytes(data), PolicyError, "closure")
        if len(data) > MAX_DOCUMENT_BYTES:
            raise reader.fail(f"a document has at most {MAX_DOCUMENT_BYTES} bytes")
        if reader.take(len(TAG_CLOSURE)) != TAG_CLOSURE:
            raise reader.fail("the tag is not lux.closure.v1")
        network = reader.take(reader.u8()).decode("ascii", "replace")
        if not NETWORK_PATTERN.fullmatch(network):
            raise reader.fail("a network name must have 1 to 32 characters of a-z 0-9 -")
        name, policy_hash, since_ms, list_hash, index, count = _HEAD.unpack(reader.take(_HEAD.size))
        part = cls(
            network=network,
            namespace_id=NamespaceId(name),
            policy_hash=policy_hash,
            since_ms=since_ms,
            list_hash=list_hash,
            index=index,
            count=count,
            floors=tuple((reader.take(NAMESPACE_BYTES), reader.u64()) for _ in range(reader.u16())),
            ids=tuple(reader.take(HASH_BYTES) for _ in range(reader.u16())),
            signer=reader.take(reader.u16()),
            signature=reader.take(reader.u16()),
        )
        reader.end()
        if not index < count <= PARTS_MAX or len(part.floors) + len(part.ids) > ENTRIES_MAX:
            raise reader.fail("the index, the count or the number of entries is out of range")
        for keys in ([lane for lane, _ in part.floors], list(part.ids)):
            if keys != sorted(set(keys)):
                raise reader.fail("the entries are not in ascending order")
        return part


def complete(parts: Iterable[ClosurePart]) -> tuple[Closure, ...]:
    """Return the closures of which every part is there."""
    sets: defaultdict[tuple[object, ...], dict[int, ClosurePart]] = defaultdict(dict)
    for part in parts:
        name = part.policy_hash, part.since_ms, part.list_hash, part.count, part.signer
        sets[name][part.index] = part
    return tuple(
        Closure(
            found[0].policy_hash,
            found[0].since_ms,
            dict(floor for part in found.values() for floor in part.floors),
            frozenset(content for part in found.values() for content in part.ids),
        )
        for found in sets.values()
        if 0 in found and len(found) == found[0].count
    )
