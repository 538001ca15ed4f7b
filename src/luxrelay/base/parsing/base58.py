"""Base58 with Bitcoin's alphabet, in which libp2p writes peer ids.

Both directions take quadratic time, so callers bound the length first.
"""

from typing import Final

_ALPHABET: Final = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"


def to_base58(data: bytes) -> str:
    """Return the text of some bytes; each leading zero byte is a ``1``."""
    number = int.from_bytes(data)
    digits = ""
    while number:
        number, digit = divmod(number, 58)
        digits = _ALPHABET[digit] + digits
    return "1" * (len(data) - len(data.lstrip(b"\0"))) + digits


def from_base58(text: str) -> bytes:
    """Return the bytes of a text.

    Raises:
        ValueError: a character is not in the alphabet.

    """
    number = 0
    for character in text:
        number = 58 * number + _ALPHABET.index(character)
    zeros = len(text) - len(text.lstrip("1"))
    return bytes(zeros) + number.to_bytes((number.bit_length() + 7) // 8)
