"""The one parser of dates and times in arguments: ISO 8601, and every form that commands print."""

from __future__ import annotations

import argparse
import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

# `datetime.fromisoformat` takes any character between date and time, so it reads the offset of
# 2026-12-24+01:00 as one o'clock, and 18.30 as a fraction of a second. The parts are cut here.
_TIME: Final = re.compile(
    r"""
    (?: (?P<day> \d{4}-\d\d-\d\d | \d{8} | \d{4}-?W\d\d(?:-?\d)? | TODAY | YESTERDAY )
        (?: (?: [T_] | \ AT\  | \  ) (?=\d) | (?![\d:]) )
      | (?= \d\d:\d\d ) )
    (?P<clock> \d\d (?: :?\d\d (?: :?\d\d (?: [.,]\d+ )? )? )? )?
    \ ? (?P<utc> Z | UTC | GMT )?
    (?: (?P<sign> [+-] ) (?P<hours> \d\d? ) (?: :? (?P<minutes> [0-5]\d ) )? )?
    """,
    re.VERBOSE | re.ASCII,
)
_ZONE: Final = re.compile(r"(.*\S)(?: \[?|\[)([A-Za-z]+(?:/[\w+-]+){1,2})\]?", re.ASCII)
"""Only names such as Europe/Oslo: an abbreviation such as CST stands for several zones."""
_MILLISECONDS: Final = re.compile(r"\d{13}|\d{1,20} MS", re.ASCII)
_OFFSET_MAX: Final = timedelta(hours=14)
"""No time zone is further from UTC; 2026-12-24-18:00 is a time with the wrong separator."""
_CHARS_MAX: Final = 100
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class _UnknownZoneError(ValueError):
    """The name of a time zone is not in the system's database."""


def parse_time_ms(text: str, now: datetime) -> int:
    """Return the Unix milliseconds of a time, or of the start of a day; UTC unless it says.

    Args:
        text: A day, a time of today, or both, with or without an offset or the name of a time
            zone, as in ``yesterday Europe/Oslo``; or Unix milliseconds.
        now: The present, with a time zone.

    Raises:
        ValueError: it is none of these, or there is no such day.

    """
    words = " ".join(text.replace("\N{MINUS SIGN}", "-").split())
    named = _ZONE.fullmatch(words) if len(words) <= _CHARS_MAX else None
    words = (named[1] if named else words).upper()
    if _MILLISECONDS.fullmatch(words) and not named:
        return int(words.removesuffix(" MS"))
    found = _TIME.fullmatch(words)
    if found is None:
        raise ValueError(text)
    offset = timedelta(hours=int(found["hours"] or 0), minutes=int(found["minutes"] or 0))
    if offset > _OFFSET_MAX:
        raise ValueError(text)
    zone: tzinfo = timezone(-offset if found["sign"] == "-" else offset)
    if named:
        if found["sign"] or found["utc"]:
            raise ValueError(text)
        zone = _zone(named[2])
    name = found["day"] or "TODAY"
    if name.isalpha():
        day = now.astimezone(zone).date() - timedelta(days=name == "YESTERDAY")
    else:
        day = date.fromisoformat(name)
    moment = datetime.combine(day, time.fromisoformat(found["clock"] or "00"), zone)
    return max(0, round((moment - _EPOCH) / timedelta(milliseconds=1)))


def _zone(name: str) -> tzinfo:
    try:
        return ZoneInfo(name)
    except (KeyError, OSError, ValueError):
        hint = "write it as in Europe/Oslo; without the system's zones, `pip install tzdata`"
        raise _UnknownZoneError(f"the time zone {name} is not known; {hint}") from None


def utc_text(time_ms: int) -> str:
    """Return a time to the second, without its zone; a relay may send any number."""
    return f"{_EPOCH + timedelta(milliseconds=min(max(0, time_ms), 2**47)):%Y-%m-%d %H:%M:%S}"


def moment_ms(text: str) -> int:
    """Return the Unix milliseconds of --since or --until."""
    try:
        return parse_time_ms(text, datetime.now(UTC))
    except _UnknownZoneError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a time; use 2026-12-24, 2026-12-24T18:00+01:00, yesterday or today"
        ) from None


def add_period(parser: argparse.ArgumentParser, *, required: bool, end: str = "") -> None:
    """Add --since and --until; ``end`` names the default of the latter."""
    parser.add_argument(
        "--since",
        type=moment_ms,
        required=required,
        metavar="TIME",
        help="start of the period, such as yesterday, 'yesterday Europe/Oslo' or "
        "2026-12-24T18:00+01:00; UTC unless it says",
    )
    default = f" (default: {end})" * bool(end)
    parser.add_argument(
        "--until", type=moment_ms, metavar="TIME", help=f"its end, exclusive{default}"
    )
