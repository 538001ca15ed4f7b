"""Signed peer records: the addresses at which a peer says that it can be reached.

The format is libp2p's envelope of a peer record, so go- and js-libp2p can read ours and we theirs.
rust-libp2p signs under another domain unless its ``_interop`` methods are used.

Source: LP-6420 §1.2; decisions G21; requirement 20-03.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv6Address, ip_address
from typing import Final

from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.peer.envelope import consume_envelope, seal_record
from libp2p.peer.id import ID
from libp2p.peer.peer_record import PEER_RECORD_ENVELOPE_DOMAIN, PeerRecord
from multiaddr import Multiaddr

from luxrelay.errors import AddressError, RecordError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import TcpAddress, parse_address

RECORD_MAX: Final = 4096
"""The largest record that is accepted, in bytes."""
ADDRESSES_MAX: Final = 8
"""Most addresses in our own record."""
HOSTS_MAX: Final = 3
"""The most hosts that we keep of a record, with the first address of each: enough for a name, IPv4
and IPv6. It is low because a signer could point the record at third parties."""


@dataclass(frozen=True, slots=True)
class CheckedRecord:
    """A record whose signature, key and peer id match."""

    peer: PeerId
    """The signer."""
    seq: int
    """A later record of the same peer has a higher number."""
    addresses: tuple[TcpAddress, ...]
    """The record's addresses that we could dial, in its order; the peer id is not in them."""


def seal(seed: bytes, addresses: Sequence[str], seq: int) -> bytes:
    """Return the signed record of the peer with this identity seed.

    Args:
        seed: 32 bytes of Ed25519 seed.
        addresses: Multiaddresses without peer id.
        seq: Higher than in each record before it.

    """
    keys = create_new_key_pair(seed)
    parsed = [Multiaddr(text) for text in addresses[:ADDRESSES_MAX]]
    record = PeerRecord(ID.from_pubkey(keys.public_key), parsed, seq)
    return bytes(seal_record(record, keys.private_key).marshal_envelope())


def check(data: bytes, peer: PeerId | None = None) -> CheckedRecord:
    """Parse a record, and verify that it is signed by the peer that it describes.

    Args:
        data: An envelope.
        peer: The expected peer, if known.

    Raises:
        RecordError: The record is invalid; the only error for any input.

    """
    if not 0 < len(data) <= RECORD_MAX:
        raise RecordError(f"A peer record of {len(data)} bytes is not between 1 and {RECORD_MAX}")
    try:
        envelope, record = consume_envelope(data, PEER_RECORD_ENVELOPE_DOMAIN)
        signer = PeerId(ID.from_pubkey(envelope.public_key).to_bytes())
        about = PeerId(record.peer_id.to_bytes())
        texts = [str(address) for address in record.addrs[: 4 * ADDRESSES_MAX]]
        seq = int(record.seq)
    except Exception as error:  # the library raises a dozen unrelated types
        raise RecordError("The bytes are no signed peer record") from error
    if signer != about or peer not in (None, about):
        raise RecordError("The peer record is about somebody else than its signer or its bringer")
    return CheckedRecord(about, seq, tuple(_dialable(texts)))


def _dialable(texts: Sequence[str]) -> list[TcpAddress]:
    found: dict[str, TcpAddress] = {}
    for text in texts:
        try:
            address = parse_address(text.partition("/p2p/")[0])
        except AddressError:
            continue
        if address.port and not is_everywhere(address.host):
            found.setdefault(address.host, address)
    return list(found.values())[:HOSTS_MAX]


def plausible_from(record: CheckedRecord, host: str) -> CheckedRecord:
    """Return the record with only the addresses that a peer at ``host`` may name.

    A remote peer must not direct us to this machine or its private networks, where a service might
    trust its bytes as ours. Names are dropped, because that peer controls what they resolve to.

    Args:
        record: A verified record.
        host: The IP address of the peer that sent it; anything else counts as public.

    """
    near = nearness(host) or 0
    kept = (a for a in record.addresses if (away := nearness(a.host)) is not None and away <= near)
    return replace(record, addresses=tuple(kept))


def nearness(host: str) -> int | None:
    """Return 2 for loopback, 1 for a private address, 0 for a public one, or else None.

    None stands for names, and for multicast and wildcard addresses.
    """
    try:
        found = ip_address(host.partition("%")[0])
    except ValueError:
        return None
    if isinstance(found, IPv6Address) and found.ipv4_mapped is not None:
        found = found.ipv4_mapped
    if found.is_multicast or found.is_unspecified:
        return None
    return 2 if found.is_loopback else 0 if found.is_global else 1


def is_everywhere(host: str) -> bool:
    """Whether the host is a wildcard address, which cannot be dialled."""
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False  # a name
