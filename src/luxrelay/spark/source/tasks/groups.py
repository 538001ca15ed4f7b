"""Cuts a task's ranges into groups, which are asked of each relay in turn."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from luxrelay.spark.source.connection import CHUNK_ALONE
from luxrelay.spark.source.offsets import Span
from luxrelay.spark.source.tasks.raw_rows import Answer, size_of

LANES_MAX: Final = 200
"""Namespaces asked for in one call."""
GROUP_BYTES: Final = 16 * 1024 * 1024
"""The size that `whole_groups` aims at, for the copies of all relays together."""
GROUP_BYTES_MAX: Final = 4 * GROUP_BYTES
_FIRST_SEQUENCES: Final = 32
"""Sequences of the first group, when nothing is known about the size of messages."""


def groups(spans: Iterable[Span], most: int) -> Iterator[list[Span]]:
    """Yield what is asked for together: up to ``most`` sequences, each namespace once."""
    group: list[Span] = []
    room = most
    for span in spans:
        for chunk in _chunks(span, most):
            known = any(each.namespace == chunk.namespace for each in group[-1:])
            if group and (chunk.size > room or known or len(group) == LANES_MAX):
                yield group
                group, room = [], most
            group.append(chunk)
            room -= chunk.size
    if group:
        yield group


def _chunks(span: Span, most: int) -> Iterator[Span]:
    for first in range(span.first, span.last + 1, most):
        yield Span(span.namespace, first, min(span.last, first + most - 1))


def whole_groups(
    spans: Iterable[Span], read: Callable[[Sequence[Span]], Iterable[Answer]]
) -> Iterator[list[Answer]]:
    """Yield the answers of all relays group by group, so that no message has copies in two.

    The size of each group follows from the messages of the one before. A group that grows beyond
    `GROUP_BYTES_MAX` is dropped and read again in parts, down to a single sequence.
    """
    left, most = deque(span for span in spans if span.size > 0), _FIRST_SEQUENCES
    while left:
        group = next(groups(left, most))
        count, size, answers = sum(chunk.size for chunk in group), 0, []
        for answer in read(group):
            answers.append(answer)
            size += sum(map(size_of, answer[2][0]))
            if size > GROUP_BYTES_MAX and count > 1:
                most = max(1, count // 16)
                break
        else:
            for chunk in group:
                if (span := left.popleft()).last > chunk.last:
                    left.appendleft(span._replace(first=chunk.last + 1))
            # Growth is gradual, or small messages before large ones would drop group after group.
            most = max(1, min(count * GROUP_BYTES // max(1, size), 4 * most, CHUNK_ALONE))
            yield answers
