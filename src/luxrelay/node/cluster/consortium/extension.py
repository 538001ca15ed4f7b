"""`RosterExtension`: a roster's limits and history, which travel as entries of its ``share``. Pure.

The signed content has no further field, so these entries have the form of topics that nobody uses.
The shared patterns that overlap a limit are in the extension too.

Each version has a *stamp*: its time of signing in microseconds, or its number if it has no
extension. It lists the stamps of the versions that it follows.

Source: docs/development/peer-formats.md.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Final
from urllib.parse import parse_qs, urlencode

from luxrelay.bus.topics.patterns import NAME_BYTES_MAX

PREFIX: Final = "luxrelay.roster?"
STAMPS_MAX: Final = 512
_PART_CHARS: Final = NAME_BYTES_MAX - len(PREFIX)


@dataclass(frozen=True, slots=True, kw_only=True)
class RosterExtension:
    """The history tells what another version has dropped from what it never had."""

    stamps: tuple[int, ...]
    """Ascending, up to this version's own. The first also stands for all below it."""
    share: tuple[str, ...] = ()
    """The shared patterns that overlap a limit."""
    limits: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """The members that may have the topics of each limited pattern."""
    removed: tuple[str, ...] = ()
    """The latest removals, by a member's name or a peer id; the oldest first."""
    added: tuple[int, ...] = ()
    """The stamps of `Roster.added`, in its order; empty in a version with a copied extension."""

    def follows(self, stamp: int) -> bool:
        """Return whether this version was signed with the changes of another, or is that one."""
        return stamp <= self.stamps[0] or stamp in self.stamps

    def entries(self, version: int) -> list[str]:
        """Return a query string in parts; it has no star, so each part is a valid name."""
        limits = sorted(self.limits.items())
        fields = {
            "limit": [f"{pattern}:{','.join(sorted(to))}" for pattern, to in limits],
            "share": list(self.share),
            "removed": list(self.removed),
            "added": [",".join(f"{bisect_left(self.stamps, each):x}" for each in self.added)],
            "version": [str(version)],
            "stamps": [",".join(f"{b - a:x}" for a, b in pairwise((0, *self.stamps)))],
        }
        text = urlencode(fields, doseq=True, safe="/:,")
        return [PREFIX + text[at : at + _PART_CHARS] for at in range(0, len(text), _PART_CHARS)]

    @classmethod
    def of(cls, entries: Sequence[str], version: int) -> RosterExtension:
        """Undo `entries`, among any others; raises `ValueError` or `LookupError`."""
        text = "".join(x.removeprefix(PREFIX) for x in entries if x.startswith(PREFIX))
        if not text:
            return cls(stamps=(version,))
        fields = parse_qs(text, strict_parsing=True, errors="strict")
        steps = [int(each, 16) for each in fields["stamps"][0].split(",")]
        # A version may have an unchanged copy of the entries of one with a lower number.
        copies = version - int(fields["version"][0])
        steps += [1] * min(copies, STAMPS_MAX)
        if min(steps) < 1:
            raise ValueError("the stamps do not ascend")
        stamps = tuple(accumulate(steps))
        limits = (each.rsplit(":", 1) for each in fields.get("limit", ()))
        places = (x for each in fields.get("added", ()) for x in each.split(","))
        return cls(
            stamps=stamps,
            share=tuple(fields.get("share", ())),
            limits={pattern: frozenset(to.split(",")) - {""} for pattern, to in limits},
            removed=tuple(fields.get("removed", ())),
            added=() if copies else tuple(stamps[int(each, 16)] for each in places),
        )
