"""Durations such as ``"7d"`` and sizes such as ``"2GiB"`` in the values of configuration keys."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from fractions import Fraction
from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS
YEAR_MS: Final = 365 * DAY_MS

_TEXT_MAX: Final = 64
_TERM: Final = re.compile(r" *([0-9]+(?:_[0-9]+)*(?:\.[0-9]+)?) *([A-Za-z]+) *")
_AMBIGUOUS: Final = re.compile(r"M|[KMGTP]i?b")
"""Months or minutes; bits or bytes."""
_MILLISECONDS: Final = {
    name: factor
    for factor, names in {
        1: "ms msec millisecond milliseconds",
        1_000: "s sec secs second seconds",
        60_000: "m min mins minute minutes",
        3_600_000: "h hr hrs hour hours",
        86_400_000: "d day days",
        604_800_000: "w week weeks",
    }.items()
    for name in names.split()
}
_BYTES: Final = {"b": 1, "byte": 1, "bytes": 1} | {
    f"{prefix}{ending}": base**power
    for power, prefix in enumerate("kmgtp", start=1)
    for ending, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}


@dataclass(frozen=True, slots=True)
class Quantity:
    """How the values of one unit may be written.

    Attributes:
        factors: What each suffix multiplies by.
        forms: The accepted forms, for an error message.
        per: The factor of the key's own unit.
        suffix: What may follow, such as ``/s``.

    """

    factors: Mapping[str, int]
    forms: str
    per: int = 1
    suffix: str = ""

    def parse(self, text: str) -> int | None:
        """Return the number that a text means in the key's unit; None if it means none."""
        if len(text) > _TEXT_MAX:
            return None
        text = text.strip().removesuffix(self.suffix)
        terms = _TERM.findall(text)
        if not terms or _TERM.sub("", text):
            return None
        total = Fraction()
        for number, name in terms:
            if name.lower() not in self.factors or _AMBIGUOUS.fullmatch(name):
                return None
            total += Fraction(number) * self.factors[name.lower()] / self.per
        # 1.1GiB is no whole number of bytes, and nobody minds; 0.5s cut to 0 would mean "never".
        rounded = self.factors is _BYTES and total >= _BYTES["kb"]
        return int(total) if total.denominator == 1 or rounded else None


_DURATION: Final = 'a duration such as "500ms", "30s", "10m", "1h30m" or "7d"'
_SIZE: Final = 'a size such as "64KiB", "500MB" or "2GiB"'
_RATE: Final = Quantity(_BYTES, 'a rate such as "8MiB/s"', suffix="/s")

QUANTITIES: Final = {
    "milliseconds": Quantity(_MILLISECONDS, _DURATION),
    "ms": Quantity(_MILLISECONDS, _DURATION),
    "seconds": Quantity(_MILLISECONDS, 'a duration such as "30s" or "10m"', per=1000),
    "ms/s": Quantity(_MILLISECONDS, 'a share such as "40ms/s"', suffix="/s"),
    "bytes": Quantity(_BYTES, _SIZE),
    "bytes/s": _RATE,
    "bytes per second": _RATE,
}
"""Maps the unit of a configuration key to the quantity that parses its values."""


def duration_text(duration_ms: int) -> str:
    """Return a duration as a key takes it, in the largest unit that divides it."""
    units = {"d": DAY_MS, "h": HOUR_MS, "m": MINUTE_MS, "s": 1000, "ms": 1}
    return next(f"{duration_ms // x}{name}" for name, x in units.items() if not duration_ms % x)


def rounded_duration_text(duration_ms: float) -> str:
    """Return a duration for people, to a tenth of its unit: ``1.5 s`` or ``36 h``."""
    if duration_ms < 1000:
        return f"{max(0, duration_ms):.0f} ms"
    for name, size in (("s", 1000), ("min", MINUTE_MS)):
        if duration_ms < 120 * size:
            return f"{round(duration_ms / size, 1):g} {name}"
    return f"{round(duration_ms / HOUR_MS, 1):,g} h"


def size_text(size_bytes: int) -> str:
    """Return a size as a key takes it, rounded to a tenth of its unit."""
    power = min(max(size_bytes.bit_length() - 1, 0) // 10, 4)
    return f"{round(size_bytes / KIB**power, 1):g}{('B', 'KiB', 'MiB', 'GiB', 'TiB')[power]}"
