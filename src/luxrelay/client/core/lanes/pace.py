"""`LanePace`: a sender's copy of the relay's token bucket, so that it is seldom refused."""

import math

from luxrelay.base.token_bucket import TokenBucket
from luxrelay.bus.constants import MAX_U32
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.client.core.ports import Limits


class LanePace:
    """Mirrors the relay's token bucket, so that a sender is seldom refused for its rate.

    It sets no limit until `follow` is called. Times are seconds.
    """

    __slots__ = ("_bucket", "pack_records_max")

    def __init__(self) -> None:
        self._bucket: TokenBucket | None = None
        self.pack_records_max = RECORDS_MAX
        """A pack stays within the burst, and takes at most a second to earn."""

    def follow(self, limits: Limits, policy_rate: tuple[int, int] | None) -> None:
        """Take the lower of a sender's limit and the topic's; a signed policy sets the latter."""
        own, shared = (
            (limits.number(f"{who}MessagesPerS", 0), limits.number(f"{who}BurstMessages", 0))
            for who in ("sender", "namespace")
        )
        per_s, burst = (
            min((each for each in pair if each > 0), default=math.inf)
            for pair in zip(own, policy_rate or shared, strict=True)
        )
        if per_s >= MAX_U32:  # a policy that limits only bytes has a burst of messages all the same
            per_s = burst = math.inf
        self.pack_records_max = max(1, int(min(per_s, burst, RECORDS_MAX)))
        before = self._bucket
        self._bucket = TokenBucket.full(per_s, burst) if max(per_s, burst) < math.inf else None
        if before is not None and self._bucket is not None:  # what was sent stays counted
            self._bucket.take(before.burst - before.level, before.at)

    def allowed(self, wanted: int, now: float, records: int) -> tuple[int, float]:
        """Return how many messages of a number of records may leave; if none, how long to wait."""
        if self._bucket is None:
            return wanted, 0.0
        records = min(records, self.pack_records_max)
        if (free := self._bucket.refill(now)) >= records:
            return int(min(free / records, wanted)), 0.0
        # The millisecond, because a wait that rounding makes 0 would never end in virtual time.
        return 0, max(self._bucket.wait_s(now, records), 1e-3)

    def spent(self, count: int, now: float) -> None:
        """Count records as of now, which is no earlier than the relay has counted them."""
        if self._bucket is not None:
            self._bucket.take(count, now)
