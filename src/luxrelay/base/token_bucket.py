"""`TokenBucket`: the arithmetic of every rate limit. Pure, and not thread-safe.

There are two ways to use it. To refuse what does not fit, compare `refill` with the amount before
taking it. To slow down work whose cost is known only afterwards, `take` it, which may leave a debt,
and begin no more until `wait_s` is 0.
"""

import math
from dataclasses import dataclass


@dataclass(slots=True)
class TokenBucket:
    """Tokens that accrue at ``rate`` up to ``burst``; both are infinite for no limit."""

    rate: float
    """Tokens a second."""
    burst: float
    level: float
    """The tokens as of `at`; negative for a debt. After `refill`, a hot path may lower it."""
    at: float
    """Monotonic seconds."""

    @staticmethod
    def full(rate: float, burst: float, now: float = -math.inf) -> TokenBucket:
        """Return a full bucket for a setting in which a rate of 0 means no limit."""
        if not rate:
            rate = burst = math.inf
        return TokenBucket(rate, burst, burst, now)

    def refill(self, now: float) -> float:
        """Add the tokens for the time that has passed, and return the level."""
        if now > self.at:  # also because an infinite rate times 0 would be NaN
            level = self.level + (now - self.at) * self.rate
            # A comparison, because `min` costs ten times as much and this runs for every message.
            self.level = level if level < self.burst else self.burst  # noqa: FURB136
            self.at = now
        return self.level

    def take(self, amount: float, now: float) -> None:
        """Use tokens, going into debt if necessary; the caller must limit the debt."""
        if self.burst < math.inf:
            self.level = self.refill(now) - amount

    def add(self, amount: float) -> float:
        """Add as many of these tokens as fit; return how many that were."""
        added = min(amount, self.burst - self.level)
        self.level += added
        return added

    def wait_s(self, now: float, amount: float = 0.0) -> float:
        """Return the seconds until it has no debt and ``amount`` tokens; infinite for never."""
        if self.level >= amount or self.refill(now) >= amount:
            return 0.0
        return (amount - self.level) / self.rate if amount <= self.burst and self.rate else math.inf

    def resize(self, rate: float, burst: float) -> None:
        """Change the limit; the tokens stay, as far as they fit."""
        self.rate, self.burst, self.level = rate, burst, min(self.level, burst)
