"""`Transfer` and `LinkWindow`: progress timeouts and flow control for data from a peer.

Theory of operation
===================

*Decides*: one rule for pages, blobs, segments and comparisons. A transfer times out when no byte
has arrived for ``silence_s``, however long it takes in all, because a slow link is not a fault.
Received data is kept, and the next request resumes at `Transfer.position`. A request is hedged only
before its first byte, because afterwards two peers would send the same data over our link. The
bytes in flight from a peer are limited to what its link carries in ``ahead_s``; more would only
wait in queues and time out.

*Does not know*: bytes, peers, clocks. Its inputs are the amounts requested and received.

*States*: a **transfer** has begun or not, and is late or not. A **window** starts at
``window_first``. After each sample (`SAMPLE_S` of data, or a whole window) it follows the measured
rate, growing by at most the factor `GROWTH`, within ``window_min`` and ``window_max``. Time with
nothing in flight does not count towards the rate.

*Bounds*: `TransferConfig`.

*Related code*: ``catchup.py``, ``fetch.py``.

Source: LP-6421 §2.3, §5.2.
"""

from dataclasses import dataclass
from typing import Final

from luxrelay.bus import constants as c
from luxrelay.errors import SyncArgumentError

SAMPLE_S: Final = 0.5
"""The length of a rate sample in seconds; a sample also ends when a whole window has arrived."""
GROWTH: Final = 4
"""The largest factor by which one sample grows a window."""
PAGES_A_WINDOW: Final = 4
"""Pages in a window, so that others are in flight while one is stored."""
FRAMES_A_WINDOW: Final = 64
"""Frames in a window, so that each takes a small fraction of the window's time."""
FRAME_MIN: Final = 8 * 1024
"""The smallest frame size that is requested, in bytes."""
BLOBS_A_SILENCE: Final = 3
"""A blob is sent with its message only if this many of them could arrive within ``silence_s``."""
LATE_BLOBS_A_WINDOW: Final = 16
"""If a link timed out before its first sample, this many blobs must fit into ``window_first``."""
SMOOTHING: Final = 0.5
"""Weight of the newest sample of a rate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferConfig:
    """How long a peer may be silent, and how much is asked of it at once; all are positive."""

    silence_s: float = 15.0
    """A transfer fails after this many seconds without a byte."""
    ahead_s: float = 4.0
    """The most data in flight on a link, in seconds at its measured rate."""
    window_first: int = 1024 * 1024
    """Bytes that may be under way from a peer of which nothing is known."""
    window_min: int = 64 * 1024
    """Bytes that may always be under way."""
    window_max: int = 32 * 1024 * 1024
    """Bytes that may be under way on the fastest link."""

    def __post_init__(self) -> None:
        """Refuse what cannot work."""
        for name in ("silence_s", "ahead_s", "window_min"):
            if not getattr(self, name) > 0:
                raise SyncArgumentError(f"{name} must be positive", where="TransferConfig")
        if not self.window_min <= self.window_first <= self.window_max:
            raise SyncArgumentError(
                "window_first must lie between window_min and window_max", where="TransferConfig"
            )


class Transfer:
    """The progress and timeout of one download from one peer.

    Args:
        silence_s: As in `TransferConfig`.
        now: Monotonic seconds.
        position: The bytes or rows that were received earlier.

    """

    __slots__ = ("_silence_s", "begun", "due", "position")

    def __init__(self, silence_s: float, now: float, *, position: int = 0) -> None:
        self._silence_s = silence_s
        self.position = position
        """How much has arrived; the next request resumes here."""
        self.begun = False
        """Whether any data has arrived."""
        self.due = now + silence_s
        """When it times out unless data arrives, in monotonic seconds."""

    def came(self, count: int, now: float) -> None:
        """Record that ``count`` more bytes or rows have arrived."""
        if count > 0:
            self.begun = True
            self.position += count
            self.due = now + self._silence_s

    def late(self, now: float) -> bool:
        """Return True when it has been silent for too long."""
        return now >= self.due


class LinkWindow:
    """Limits the bytes in flight from one peer; see the module docstring."""

    __slots__ = ("_busy_s", "_config", "_mark", "_sampled", "rate", "size", "under_way")

    def __init__(self, config: TransferConfig | None = None) -> None:
        self._config = config or TransferConfig()
        self.size = self._config.window_first
        """The current limit, in bytes."""
        self.under_way = 0
        """Bytes that were requested and have not arrived."""
        self.rate: float | None = None
        """Bytes a second that the link carries; None before the first sample."""
        self._mark: float | None = None
        self._busy_s = 0.0
        self._sampled = 0

    @property
    def room(self) -> int:
        """Bytes that may still be requested; the whole window if nothing is in flight."""
        return max(0, self.size - self.under_way) if self.under_way else self.size

    @property
    def runs_low(self) -> bool:
        """Whether at most a quarter of the window is in flight."""
        return self.under_way <= self.page_bytes

    @property
    def page_bytes(self) -> int:
        """The size of one request: a quarter of the window, so that several are in flight."""
        return max(1, self.size // PAGES_A_WINDOW)

    @property
    def frame_bytes(self) -> int:
        """The size of a frame; each one that arrives counts as progress."""
        return max(FRAME_MIN, self.size // FRAMES_A_WINDOW)

    @property
    def blob_bytes(self) -> int:
        """The largest blob that is sent with its message, in bytes; 0 for no limit.

        A message is one frame, and a frame shows no progress until it is complete. A new link has
        no limit, because without blobs it would carry too little data to measure.
        """
        config = self._config
        if self.rate is None:
            late = self.size < config.window_first
            return config.window_first // LATE_BLOBS_A_WINDOW if late else 0
        fits = int(self.rate * config.silence_s / BLOBS_A_SILENCE)
        return 0 if fits >= c.MAX_BLOB_BYTES else max(FRAME_MIN, fits)

    def asked(self, size: int, now: float) -> None:
        """Record a request for up to ``size`` bytes."""
        self._pass(now)
        self.under_way += size

    def came(self, size: int, now: float, expected: int | None = None) -> None:
        """Record that ``size`` bytes have arrived.

        Args:
            size: All received bytes; they determine the rate.
            now: Monotonic seconds.
            expected: How many of them were counted as in flight; all by default.

        """
        self._pass(now)
        self.under_way = max(0, self.under_way - (size if expected is None else expected))
        self._sampled += size
        if self._busy_s >= SAMPLE_S or (self._busy_s > 0 and self._sampled >= self.size):
            self._sample(self._sampled / self._busy_s)

    def ended(self, size: int, now: float, *, late: bool = False) -> None:
        """Record that ``size`` requested bytes will not arrive.

        Args:
            size: The bytes by which the answer was shorter or was cut off.
            now: Monotonic seconds.
            late: The request timed out, which halves the window.

        """
        self._pass(now)
        self.under_way = max(0, self.under_way - size)
        if late:
            self.size = max(self._config.window_min, self.size // 2)

    def _pass(self, now: float) -> None:
        """Count the time since the last event, if anything was in flight."""
        if self._mark is not None and self.under_way:
            self._busy_s += now - self._mark
        self._mark = now

    def _sample(self, rate: float) -> None:
        known = self.rate
        self.rate = rate if known is None else known + SMOOTHING * (rate - known)
        config = self._config
        wanted = min(int(self.rate * config.ahead_s), self.size * GROWTH)
        self.size = max(config.window_min, min(wanted, config.window_max))
        self._busy_s, self._sampled = 0.0, 0
