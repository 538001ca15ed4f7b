"""`RosterExtension`: a roster's limits and history, which travel as entries of its ``share``. Pure.

Relays of 0.5.0 refuse a roster with a further field. They take these entries for topics that nobody
uses, so they verify, save and pass on the same file as every other relay. The shared patterns that
overlap a limit are in the extension too, and those relays therefore exchange no limited topic.

Each version has a *stamp*: its time of signing in microseconds, or its number if it has no
extension. It lists the stamps of the versions that it follows.

Source: docs/reference/wire-formats.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Final, NamedTuple
from urllib.parse import parse_qs, urlencode

from luxrelay.bus._patterns import NAME_BYTES_MAX

PREFIX: Final = "luxrelay.roster?"
STAMPS_MAX: Final = 512
_PART_CHARS: Final = NAME_BYTES_MAX - len(PREFIX)


class RosterLimit(NamedTuple):
    """The members that may have the topics of a pattern, and the version that has set them."""

    to: frozenset[str]
    stamp: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RosterExtension:
    """Each restriction has its stamp, so a relay can tell whether another version has seen it."""

    stamps: tuple[int, ...]
    """Ascending, up to this version's own. The first also stands for all below it."""
    share: tuple[str, ...] = ()
    """The shared patterns that relays of 0.5.0 do not see."""
    limits: Mapping[str, RosterLimit] = field(default_factory=dict)
    removed: Mapping[str, int] = field(default_factory=dict)
    """The latest removals, by a member's name or a peer id."""
    narrowed: int = 0
    """The last version that has stopped sharing a topic."""

    def follows(self, stamp: int) -> bool:
        """Return whether this version was signed with the changes of another, or is that one."""
        return stamp <= self.stamps[0] or stamp in self.stamps

    def entries(self, version: int) -> list[str]:
        """Return a query string in parts; it has no star, so each part is a valid name."""
        limits = sorted(self.limits.items())
        fields = {
            "limit": [f"{x}:{','.join(sorted(to))}:{stamp:x}" for x, (to, stamp) in limits],
            "share": list(self.share),
            "removed": [f"{name}:{stamp:x}" for name, stamp in self.removed.items()],
            "narrowed": [f"{self.narrowed:x}"],
            "version": [str(version)],
            "stamps": [",".join(f"{b - a:x}" for a, b in pairwise((0, *self.stamps)))],
        }
        text = urlencode(fields, doseq=True, safe="/:,")
        return [PREFIX + text[at : at + _PART_CHARS] for at in range(0, len(text), _PART_CHARS)]

    @classmethod
    def of(cls, entries: Sequence[str], version: int) -> RosterExtension:
        """Undo `entries`, among any others; raises `ValueError` or `KeyError`."""
        text = "".join(x.removeprefix(PREFIX) for x in entries if x.startswith(PREFIX))
        if not text:
            return cls(stamps=(version,))
        fields = parse_qs(text, strict_parsing=True, errors="strict")
        steps = [int(each, 16) for each in fields["stamps"][0].split(",")]
        # The commands of 0.5.0 copy these entries into the versions that they sign.
        steps += [1] * min(version - int(fields["version"][0]), STAMPS_MAX)
        if min(steps) < 1:
            raise ValueError("the stamps do not ascend")
        limits = (each.rsplit(":", 2) for each in fields.get("limit", ()))
        removed = (each.split(":") for each in fields.get("removed", ()))
        return cls(
            stamps=tuple(accumulate(steps)),
            share=tuple(fields.get("share", ())),
            limits={
                pattern: RosterLimit(frozenset(to.split(",")) - {""}, int(stamp, 16))
                for pattern, to, stamp in limits
            },
            removed={name: int(stamp, 16) for name, stamp in removed},
            narrowed=int(fields["narrowed"][0], 16),
        )
