"""Lists of periods; no I/O. A period includes its start and excludes its end."""

from collections.abc import Iterable

Period = tuple[int, int]


def joined(periods: Iterable[Period]) -> list[Period]:
    """Return the same times in order, as periods that do not touch."""
    found: list[Period] = []
    for start, end in sorted(each for each in periods if each[0] < each[1]):
        if found and start <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        else:
            found.append((start, end))
    return found


def without(periods: Iterable[Period], holes: Iterable[Period]) -> list[Period]:
    """Return the times of some periods that lie in none of the holes."""
    found = joined(periods)
    for first, last in joined(holes):
        parts = (((start, min(end, first)), (max(start, last), end)) for start, end in found)
        found = [each for pair in parts for each in pair if each[0] < each[1]]
    return found
