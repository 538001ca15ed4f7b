"""Verifies many signatures in one call, each with a verdict of its own."""

from collections.abc import Iterable
from itertools import repeat
from typing import Final

from luxrelay.bus.crypto import ed25519
from luxrelay.bus.crypto.bound import bound_hash
from luxrelay.bus.crypto.schemes import SignatureScheme
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.keys import VerifyKey
from luxrelay.errors import KeyFormatError

_ED25519: Final = bytes([SignatureScheme.ED25519])


def verify_headers(headers: Iterable[MsgHeader], network: str = "") -> list[bool]:
    """Return whether the signature of each header is valid.

    With ``luxrelay-speedups`` installed this is faster than `verify_header` of each.

    Args:
        headers: The headers, which may have any senders and schemes.
        network: Name of the network if it uses bound signatures; empty for those of LP-6411.

    Raises:
        BusArgumentError: ``network`` is not a network's name.
    """
    return verify_signatures(map(signed_by_sender, headers, repeat(network)))


def signed_by_sender(header: MsgHeader, network: str = "") -> ed25519.Signed:
    """Return the key field, the hash and the signature of a header, for `verify_signatures`."""
    signed = bound_hash(header, network) if network else header.header_hash
    return header.sender_pub_key, signed, header.signature


def verify_signatures(batch: Iterable[ed25519.Signed]) -> list[bool]:
    """Return the verdict on each senderPubKey field, message and signature; never raises."""
    verdicts: list[bool] = []
    rows: list[int] = []
    together: list[ed25519.Signed] = []
    for field, message, signature in batch:
        if field[:1] == _ED25519:
            rows.append(len(verdicts))
            together.append((field[1:], message, signature))
            verdicts.append(False)
        else:
            verdicts.append(_verify_one(field, message, signature))
    for row, valid in zip(rows, ed25519.verify_batch(together), strict=True):
        verdicts[row] = valid
    return verdicts


def _verify_one(field: bytes, message: bytes, signature: bytes) -> bool:
    try:
        return VerifyKey(field).verify(message, signature)
    except KeyFormatError:
        return False
