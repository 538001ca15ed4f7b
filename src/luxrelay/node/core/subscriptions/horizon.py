"""`Horizon`: the times by which the lanes of one subscription are forgotten.

The store knows them for each topic (`node/store/horizons.py`). Those of a pattern, and the
forgotten mark of any topic, depend on other topics too, so a token that is limited to topics gets
them rounded. Nothing here reads the disk.

If a relay was cut off from a peer and messages expired there meanwhile, its subscribers get a
reconnection and ``Missed``, within about a third of the time to live after the link returns.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import product, starmap
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.model.events import EarlierLoss
from luxrelay.bus.model.requests import positions_max
from luxrelay.node.store import RelayStore
from luxrelay.node.store.horizons import KnownLoss

INTERVAL_S: Final = 0.25, 10.0
"""The shortest and longest interval between checks of the horizon while messages flow."""
IDLE_INTERVAL_S: Final = 1.0, 8 * 3600.0
"""The shortest and longest interval between checks of the horizon while nothing is sent."""
_ROUNDING_MS_MAX: Final = 60_000


class StartTimes(NamedTuple):
    """What a subscriber that wants `Progress` gets at its start; Unix milliseconds."""

    now_ms: int
    horizon_ms: int
    forgotten_ms: int
    expired_ms: int
    """Messages that are dated up to this have expired before the subscription."""
    positions_max: int
    """The most positions that the relay takes in a request."""
    losses: Sequence[EarlierLoss] = ()


class Horizon:
    """The horizon of ``topics``, or of the topics that a pattern ``selects``."""

    __slots__ = ("_beginnings", "_confined", "_loss_at_start", "_selects", "_store", "_topics")

    def __init__(
        self,
        store: RelayStore,
        topics: Sequence[NamespaceId],
        selects: Callable[[NamespaceId], bool] | None = None,
        *,
        confined: bool = False,
    ) -> None:
        self._store, self._selects, self._confined = store, selects, confined
        self._topics = topics
        self._beginnings: Sequence[str] = ()
        self._loss_at_start = KnownLoss()

    def _scopes(self) -> Iterable[NamespaceId | None]:
        if self._selects is None:
            return self._topics
        return None, *filter(self._selects, self._store.config.topic_rules.exempt)

    def at(self, now_ms: int) -> int:
        """Return the horizon; 0 while the clock is not trusted."""
        horizon_ms = min(self._store.horizon_ms(each, now_ms) for each in self._scopes())
        if self._confined and self._selects is not None:
            return horizon_ms - horizon_ms % _step_ms(now_ms - horizon_ms)
        return horizon_ms

    def start_times(
        self, now_ms: int, ttl_ms: int, beginnings: Sequence[str] = ("",)
    ) -> StartTimes:
        """Return the times for topics that begin so, and live for ``ttl_ms`` at most."""
        self._beginnings = beginnings
        self._loss_at_start, horizon_ms = self._last_loss(), self.at(now_ms)
        forgotten_ms = max(starmap(self._store.forgotten_ms, product(self._scopes(), beginnings)))
        if self._confined:
            rounded_ms = forgotten_ms + -forgotten_ms % _step_ms(now_ms - horizon_ms)
            forgotten_ms = max(horizon_ms, min(now_ms, rounded_ms))
        most = positions_max(self._store.config.listed_heads_max())
        return StartTimes(now_ms, horizon_ms, forgotten_ms, max(0, now_ms - ttl_ms), most)

    def lost_since_ms(self) -> int:
        """Return from when messages are lost that `start_times` did not know of; 0 if none are."""
        loss = self._last_loss()
        return loss.since_ms if loss > self._loss_at_start else 0

    def _last_loss(self) -> KnownLoss:
        last_loss = self._store._horizons.last_loss  # noqa: SLF001
        losses = starmap(last_loss, product(self._scopes(), self._beginnings))
        return max(losses, default=KnownLoss())


def interval_s(span_ms: int, *, idle: bool = False) -> float:
    """Return the interval for checking a horizon that is ``span_ms`` in the past."""
    (least, most), part = (IDLE_INTERVAL_S, 4) if idle else (INTERVAL_S, 16)
    return min(max(least, span_ms / 1000 / part), most)


def _step_ms(span_ms: int) -> int:
    # A power of two, so that the step itself says little of the span.
    return min(1 << (span_ms // 32).bit_length(), _ROUNDING_MS_MAX)
