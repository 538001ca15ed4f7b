"""`PatternSubscribe`: the request for the one stream of a subscription by pattern.

It names the position of every lane when it subscribes, so a lane without one is new and is read
from its oldest message. The start counts only for a subscription without saved positions; a
position of 0 under each pattern's id records that it has begun.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from luxrelay._model.requests import PATTERN_LANES_MAX
from luxrelay.bus import NamespaceId
from luxrelay.client.session import Subscribe


@dataclass(frozen=True, slots=True, kw_only=True)
class PatternSubscribe(Subscribe):
    """Its ``namespaces`` are the ids of its patterns."""

    patterns: Sequence[str]

    @property
    def _scopes(self) -> Sequence[str]:
        return self.patterns

    @property
    def _named_max(self) -> int:
        return PATTERN_LANES_MAX

    def _frame(
        self,
        positions: Mapping[NamespaceId, int],
        timestamps: Mapping[NamespaceId, int] | None,
        handled: Sequence[bytes] | None,
    ) -> dict[str, Any]:
        begun = any(each in positions for each in self.namespaces)
        wanted = replace(self, last=0, since_ms=0) if begun else self
        moved = {lane: seq for lane, seq in positions.items() if seq}
        frame = Subscribe._frame(wanted, moved, timestamps, handled)  # noqa: SLF001
        del frame["namespaces"]
        return frame | {"patterns": list(self.patterns)}
