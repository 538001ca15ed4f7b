"""Reads how a zstd frame describes its Huffman trees and FSE tables. No I/O.

The functions raise `ValueError` or `IndexError` for a malformed description.

Source: RFC 8878, 4.1.1 and 4.2.1.
"""

from functools import cache
from typing import Final, NamedTuple

_CODE_BITS_MAX: Final = 11
_WEIGHTS_MAX: Final = 255
_WEIGHTS_ACCURACY_MAX: Final = 6
_DIRECT: Final = 128
"""From this first byte on, a tree lists its weights in four bits each."""
DESCRIPTION_BYTES_MAX: Final = 128
"""No distribution takes more bytes than this."""
_HEX_DIGITS: Final = bytes.maketrans(b"0123456789abcdef", bytes(range(16)))


class Distribution(NamedTuple):
    """How many of the states of an FSE table each symbol has; -1 is one state at the end."""

    counts: list[int]
    accuracy: int
    """The table has two to the power of this many states."""
    end: int
    """The offset that follows the description."""


def require(condition: object) -> None:
    """Raise `ValueError` unless a rule of the format holds."""
    if not condition:
        raise ValueError("the frame is malformed")


def stream_bits(stream: bytes) -> int:
    """Return the length of a stream that is read backwards, from below its highest set bit."""
    require(stream[-1])
    return 8 * len(stream) - 9 + stream[-1].bit_length()


def read_distribution(data: bytes, at: int, symbols: int) -> Distribution:
    """Return the distribution of at most a number of symbols that is described at an offset."""
    bits = int.from_bytes(data[at : at + DESCRIPTION_BYTES_MAX], "little")
    accuracy = (bits & 15) + 5
    taken = 4
    counts: list[int] = []
    largest = (1 << accuracy) + 1
    while largest > 1:
        require(len(counts) < symbols)
        # The smallest values take one bit less than the others.
        width = largest.bit_length() - 1
        short_values = (2 << width) - 1 - largest
        value = bits >> taken & (2 << width) - 1
        if (low := value & (1 << width) - 1) < short_values:
            value = low
            taken += width
        else:
            value -= short_values if value >> width else 0
            taken += width + 1
        counts.append(value - 1)
        largest -= abs(value - 1)
        zeros = 3 if value == 1 else 0
        while zeros == 3:  # the largest number of further zeros, so more follow
            zeros = bits >> taken & 3
            taken += 2
            counts += [0] * zeros
    end = at + (taken + 7) // 8
    require(end <= len(data))
    return Distribution(counts, accuracy, end)


def code_lengths(data: bytes, at: int) -> tuple[bytes, int]:
    """Return the bits of each byte's code in the tree at an offset, and the offset after it."""
    if data[at] < _DIRECT:
        end = at + 1 + data[at]
        weights = _decode_weights(data[at + 1 : end])
    else:
        count = data[at] - _DIRECT + 1
        end = at + 1 + (count + 1) // 2
        weights = data[at + 1 : end].hex().encode().translate(_HEX_DIGITS)[:count]
    total = sum(weights.count(each) << each - 1 for each in range(1, 16))
    longest = total.bit_length()
    require(longest <= _CODE_BITS_MAX)
    last = ((1 << longest) - total).bit_length()  # it completes the tree, and is not listed
    lengths = bytes([0, *range(longest, 0, -1)]).ljust(256, b"\0")
    return (weights + bytes([last])).ljust(256, b"\0").translate(lengths), end


def _decode_weights(data: bytes) -> bytes:
    """Return the weights that two states of an FSE table give in turn, until their stream ends."""
    counts, accuracy, end = read_distribution(data, 0, _CODE_BITS_MAX + 1)
    require(accuracy <= _WEIGHTS_ACCURACY_MAX)
    table = _states(counts, accuracy)
    stream = int.from_bytes(data[end:], "little")
    left = stream_bits(data[end:]) - 2 * accuracy
    require(left >= 0)
    state, other = divmod(stream >> left & (1 << 2 * accuracy) - 1, 1 << accuracy)
    weights = []
    for _ in range(_WEIGHTS_MAX - 1):
        weight, width, mask, base = table[state]
        weights.append(weight)
        left -= width
        if left < 0:
            return bytes([*weights, table[other][0]])
        state, other = other, base + (stream >> left & mask)
    raise ValueError("too many weights")


def _states(counts: list[int], accuracy: int) -> list[tuple[int, int, int, int]]:
    """Return for each state its symbol, and the width, mask and base of the next state's number."""
    rare = [symbol for symbol, count in enumerate(counts) if count < 0]
    spread = [symbol for symbol, count in enumerate(counts) for _ in range(count)]
    symbols = [spread[turn] for turn in _turns(accuracy, len(spread))] + rare[::-1]
    numbers = [abs(count) for count in counts]
    table = []
    for symbol in symbols:
        number = numbers[symbol]
        numbers[symbol] += 1
        width = accuracy + 1 - number.bit_length()
        table.append((symbol, width, (1 << width) - 1, (number << width) - (1 << accuracy)))
    return table


@cache  # a tree allows two accuracies, and twelve rare symbols
def _turns(accuracy: int, states: int) -> list[int]:
    """Return for each of the first states of a table in which turn it gets its symbol."""
    size = 1 << accuracy
    step = (size >> 1) + (size >> 3) + 3
    places = [place for turn in range(size) if (place := turn * step % size) < states]
    return sorted(range(states), key=places.__getitem__)
