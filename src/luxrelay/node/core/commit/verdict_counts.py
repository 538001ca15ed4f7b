"""Counters of verdicts, for the metrics and the status page."""

import threading
from collections import Counter, OrderedDict
from collections.abc import Mapping, Sequence

from luxrelay.bus import Code, Verdict, VerdictKind
from luxrelay.bus.verdict import ACCEPTED


class VerdictCounts:
    """Counts verdicts by origin, kind and code; any thread may add."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: Counter[tuple[str, VerdictKind, Code]] = Counter()
        self._records: Counter[str] = Counter()
        self._reasons: dict[tuple[str, Code], str] = {}

    def add_all(self, origin: str, verdicts: Sequence[Verdict]) -> None:
        """Count verdicts; ``origin`` is ``gossip``, ``claims``, ``publish`` or ``sync``."""
        others = [verdict for verdict in verdicts if verdict is not ACCEPTED]
        with self._lock:
            if len(others) < len(verdicts):
                self._counts[origin, ACCEPTED.kind, ACCEPTED.code] += len(verdicts) - len(others)
            for verdict in others:
                self._counts[origin, verdict.kind, verdict.code] += 1
                if verdict.reason:
                    self._reasons[origin, verdict.code] = verdict.reason

    def add_records(self, origin: str, count: int) -> None:
        """Count records that were stored."""
        with self._lock:
            self._records[origin] += count

    def records(self) -> Counter[str]:
        """Return the stored records by origin."""
        with self._lock:
            return self._records.copy()

    def reason(self, origin: str, code: Code) -> str:
        """Return the reason that an origin got last with a code; empty for none."""
        with self._lock:
            return self._reasons.get((origin, code), "")

    def snapshot(self) -> dict[tuple[str, VerdictKind, Code], int]:
        """Return a copy of all counts."""
        with self._lock:
            return dict(self._counts)

    def total(self, origin: str, kind: VerdictKind) -> int:
        """Return how often ``origin`` answered ``kind``."""
        return sum(n for (d, k, _), n in self.snapshot().items() if (d, k) == (origin, kind))


class PeerVerdicts:
    """Counts each peer's refused messages by code; any thread may add.

    Beyond ``peers_max`` peers, the one whose last refusal is oldest is forgotten. The counts
    survive a reconnect.
    """

    def __init__(self, peers_max: int) -> None:
        self._peers_max = peers_max
        self._lock = threading.Lock()
        self._refused: OrderedDict[bytes, Counter[Code]] = OrderedDict()

    def add(self, peer: bytes, verdict: Verdict) -> None:
        """Count a verdict on a message that a peer brought, unless it was accepted."""
        if verdict.accepted:
            return
        with self._lock:
            self._refused.setdefault(peer, Counter())[verdict.code] += 1
            self._refused.move_to_end(peer)
            while len(self._refused) > self._peers_max:
                self._refused.popitem(last=False)

    def of(self, peer: bytes) -> Mapping[Code, int]:
        """Return how many of a peer's messages were refused, by code."""
        with self._lock:
            return dict(self._refused.get(peer, ()))
