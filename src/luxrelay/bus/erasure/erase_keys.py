"""Whose erasure orders count: those of listed keys, and some of retired ones. Pure.

Whoever has a key can date an order back, so no date separates a leaked key's own orders from forged
ones. A *retirement* therefore lists the hashes of the orders that are kept, and of those that the
operator has seen and dropped. No other order of that key counts.

Only a listed key can retire, and only a key that is not listed can be retired. So the configuration
alone decides between a thief and the operator. When the signer is retired in turn, its retirements
are kept or dropped like its orders.

Source: docs/reference/wire-formats.md.
"""

import json
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha3_256
from typing import Final, NamedTuple

from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.erasure.orders import LINE_BYTES_MAX, Order
from luxrelay.bus.keys import SigningKey, VerifyKey
from luxrelay.errors import BusArgumentError, KeyFormatError

HASHES_MAX: Final = 128
"""The most hashes in one retirement, so that it fits into a line with the largest keys. More take
several lines."""
UNREADABLE: Final = "it is no erasure order"
FORGED: Final = "the order's signature is invalid"
UNLISTED: Final = "node.erase_keys does not list the order's key"
NOT_KEPT: Final = "the order's key was retired without it"
STILL_LISTED: Final = "it retires a key that node.erase_keys still lists"
_TAG: Final = b"luxrelay/retirement/1"


class RetiredKey(NamedTuple):
    """An operator's statement of what stays in force of a former key."""

    retired: bytes
    kept: tuple[bytes, ...] = ()
    dropped: tuple[bytes, ...] = ()
    network: str = ""
    key: bytes = b""
    signature: bytes = b""

    @property
    def digest(self) -> bytes:
        """What is signed; it identifies the retirement."""
        lists = b"".join(self.kept), b"".join(self.dropped)
        fields = _TAG, self.retired, *lists, self.network.encode(), self.key
        return sha3_256(b"".join(len(x).to_bytes(2) + x for x in fields)).digest()

    def signed(self, key: SigningKey) -> RetiredKey:
        """Return it with a key and that key's signature."""
        unsigned = self._replace(key=key.public_field)
        return unsigned._replace(signature=key.sign(unsigned.digest))

    def encode(self) -> bytes:
        """Return it as one line of JSON, without a line feed."""
        return json.dumps(
            {
                "retired": self.retired.hex(),
                "kept": [each.hex() for each in self.kept],
                "dropped": [each.hex() for each in self.dropped],
                "network": self.network,
                "key": self.key.hex(),
                "signature": self.signature.hex(),
            }
        ).encode()

    @classmethod
    def decode(cls, line: bytes) -> RetiredKey:
        """Parse a line, without checking its signature; raises `ValueError`."""
        match parse_json(line) if len(line) <= LINE_BYTES_MAX else None:
            case {
                "retired": str(retired),
                "kept": list(kept),
                "dropped": list(dropped),
                "network": str(network),
                "key": str(key),
                "signature": str(signature),
            } if network.isascii():
                signed = network, from_hex(key), from_hex(signature)
                return cls(from_hex(retired), _hashes(kept), _hashes(dropped), *signed)
        raise ValueError(UNREADABLE)


Statement = Order | RetiredKey
"""One line of a file of orders."""


def _hashes(texts: list[object]) -> tuple[bytes, ...]:
    return tuple(from_hex(str(each), HASH_BYTES) for each in texts)


def statement_of(line: bytes) -> Statement | None:
    """Parse a line, without checking its signature; None if it is unreadable."""
    for kind in (Order, RetiredKey):
        with suppress(ValueError):
            return kind.decode(line)
    return None


def is_genuine(statement: Statement) -> bool:
    """Return whether the key that it names has signed it."""
    with suppress(KeyFormatError):
        return VerifyKey(statement.key).verify(statement.digest, statement.signature)
    return False


def retirements(key: bytes, kept: Sequence[bytes], dropped: Sequence[bytes]) -> list[RetiredKey]:
    """Return the unsigned lines that retire a key; one at least."""

    def parts(hashes: Sequence[bytes]) -> Iterator[tuple[bytes, ...]]:
        return (tuple(hashes[at : at + HASHES_MAX]) for at in range(0, len(hashes), HASHES_MAX))

    lines = [RetiredKey(key, dropped=each) for each in parts(dropped)]
    return lines + [RetiredKey(key, kept=each) for each in parts(kept)] or [RetiredKey(key)]


class EraseKeys:
    """The listed keys with their retirements. It verifies no signature.

    Args:
        listed: Key fields.
        genuine: Retirements whose signatures are valid, the oldest first.
        obeyed: Hashes that have counted before. They go on counting between the replacement of
            their key and its retirement, or erased messages could return meanwhile.

    """

    def __init__(
        self,
        listed: Collection[bytes],
        genuine: Iterable[RetiredKey] = (),
        obeyed: Container[bytes] = (),
    ) -> None:
        self._listed, self._obeyed = listed, obeyed
        self.retired: set[bytes] = set()
        self._kept: set[tuple[bytes, bytes]] = set()
        self._dropped: set[tuple[bytes, bytes]] = set()
        waiting = {each.digest: each for each in genuine if each.retired not in listed}
        while counting := [x for x in waiting if not self._objection(waiting[x].key, x)]:
            # One signer at a time, since it may retire the others: the listed, or else the newest.
            signers = [waiting[each].key for each in counting]
            first = set(signers).intersection(listed) or {signers[-1]}
            for each in [waiting.pop(x) for x in counting if waiting[x].key in first]:
                self.retired.add(each.retired)
                self._kept.update((each.retired, digest) for digest in each.kept)
                self._dropped.update((each.retired, digest) for digest in each.dropped)

    def is_dropped(self, statement: Statement) -> bool:
        """Return whether a retirement names it as void, so that nobody need be told of it."""
        return bool(self._dropped) and (statement.key, statement.digest) in self._dropped

    def objection(self, statement: Statement) -> str:
        """Return why its key does not make it count; empty if it does."""
        if isinstance(statement, RetiredKey) and statement.retired in self._listed:
            return STILL_LISTED
        key = statement.key
        return "" if key in self._listed else self._objection(key, statement.digest)

    def _objection(self, key: bytes, digest: bytes) -> str:
        if key in self.retired:
            is_kept = (key, digest) in self._kept and (key, digest) not in self._dropped
            return "" if is_kept else NOT_KEPT
        return "" if key in self._listed or digest in self._obeyed else UNLISTED


def orders_in_force(
    lines: Iterable[bytes], source: str, signers: Collection[bytes] | None = None
) -> list[Order]:
    """Return the orders of a whole file, for a command that must not overlook one.

    Args:
        lines: All lines, also the empty ones.
        source: What the file is called.
        signers: The listed keys; without them, every key that the file does not retire.

    Raises:
        BusArgumentError: a line neither counts nor was dropped.

    """
    read = {number: statement_of(line) for number, line in enumerate(lines, 1) if line.strip()}
    found = {number: each for number, each in read.items() if each and is_genuine(each)}
    genuine = [each for each in found.values() if isinstance(each, RetiredKey)]
    if signers is None:
        signers = {each.key for each in found.values()} - {each.retired for each in genuine}
    keys = EraseKeys(signers, genuine)
    for number, each in read.items():
        if each is None or number not in found:
            what, hint = FORGED if each else UNREADABLE, "copy the file from a relay again"
        elif keys.is_dropped(each) or not (why := keys.objection(each)):
            continue
        else:
            what, hint = _OF_COMMANDS[why]
        raise BusArgumentError(what, where=f"{source}:{number}", hint=hint)
    return [x for x in found.values() if isinstance(x, Order) and not keys.is_dropped(x)]


_OF_COMMANDS: Final = {
    UNLISTED: (
        "no given signer has signed this order",
        "name every key of node.erase_keys, and retire those that it no longer lists",
    ),
    STILL_LISTED: ("this line retires a given signer", "name only the keys of node.erase_keys"),
    NOT_KEPT: (NOT_KEPT, "keep or drop it with `luxrelay erase --retire`, or delete the line"),
}
"""The error and its hint for each objection."""
