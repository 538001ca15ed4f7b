"""Times as text: the one parser, and the forms in which times are printed.

Does no I/O.
"""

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
"""Matches only zone names such as Europe/Oslo: an abbreviation such as CST stands for several
zones."""
_MILLISECONDS: Final = re.compile(r"\d{13}|\d{1,20} MS", re.ASCII)
_OFFSET_MAX: Final = timedelta(hours=14)
"""No time zone is further from UTC; 2026-12-24-18:00 is a time with the wrong separator."""
_CHARS_MAX: Final = 100
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class TimeZoneError(ValueError):
    """A time zone is not in the system's database, or the time does not exist in it."""


def parse_time_ms(text: str, now: datetime | None = None) -> int:
    """Return the Unix milliseconds of a time, or of the start of a day; UTC unless it says.

    Args:
        text: A day, a time of today, or both, with or without an offset or the name of a time
            zone, as in ``yesterday Europe/Oslo``; or Unix milliseconds.
        now: The present, with a time zone. Without it, the text must mean the same instant
            wherever and whenever it is read: it needs a date, and an offset or a zone.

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
    fixed = timezone(-offset if found["sign"] == "-" else offset)
    has_offset = bool(found["sign"] or found["utc"])
    if now is None and not (has_offset or named):
        raise ValueError(text)
    zone: tzinfo = _zone(named[2]) if named else fixed
    day = _day(found["day"] or "TODAY", zone, now)
    clock = time.fromisoformat(found["clock"] or "00")
    ends_day = (found["clock"] or "").startswith("24")
    if ends_day:  # `time.fromisoformat` reads 24:00 as 00:00, and refuses later times
        if day == date.max:
            raise ValueError(text)
        day += timedelta(days=1)
    moment = datetime.combine(day, clock, fixed if has_offset else zone)
    # A day may begin in an hour that the clocks skip; then it begins where they land.
    is_local = bool(found["sign"] or (found["clock"] and not ends_day))
    # A bare Z gives the instant, and says nothing of the zone's clocks (RFC 9557, section 2).
    is_instant = bool(found["utc"] and not found["sign"])
    if named and is_local and not is_instant and not _exists_in(moment, zone):
        raise TimeZoneError(f"the clocks of {named[2]} never show {named[1]}")
    return max(0, round((moment - _EPOCH) / timedelta(milliseconds=1)))


def _day(name: str, zone: tzinfo, now: datetime | None) -> date:
    if not name.isalpha():
        return date.fromisoformat(name)
    if now is None:
        raise ValueError(name)
    return now.astimezone(zone).date() - timedelta(days=name == "YESTERDAY")


def _exists_in(moment: datetime, zone: tzinfo) -> bool:
    """Return whether a zone's clocks show this time at this instant (RFC 9557, section 3.4)."""
    try:
        shown = moment.astimezone(UTC).astimezone(zone)
    except OverflowError:
        return False
    return shown.replace(tzinfo=None) == moment.replace(tzinfo=None)


def _zone(name: str) -> tzinfo:
    try:
        return ZoneInfo(name)
    except KeyError, OSError, ValueError:
        hint = "write it as in Europe/Oslo; without the system's zones, `pip install tzdata`"
        raise TimeZoneError(f"the time zone {name} is not known; {hint}") from None


def utc_text(time_ms: int) -> str:
    """Return a time to the second, for a caller that names the zone: ``2026-12-24 18:00:00``."""
    return time_text(time_ms, "%Y-%m-%d %H:%M:%S")


def iso_text(time_ms: int) -> str:
    """Return a time to the second in ISO 8601: ``2026-12-24T18:00:00+00:00``."""
    return time_text(time_ms, "%Y-%m-%dT%H:%M:%S+00:00")


def period_text(since_ms: int, until_ms: int) -> str:
    """Return a period in ISO 8601; one whose beginning is unknown has 0 there."""
    until = iso_text(until_ms)
    return f"from {iso_text(since_ms)} to {until}" if since_ms else f"before {until}"


def time_text(time_ms: int, form: str = "%Y-%m-%d %H:%M:%S UTC") -> str:
    """Return Unix milliseconds in a form of `strftime`, in which ``%f`` is the milliseconds.

    A header or a peer may claim any time, so one after the year 9999 stays a number.
    """
    try:
        moment = _EPOCH + timedelta(milliseconds=max(0, time_ms))
    except OverflowError:
        return f"{time_ms} ms"
    return moment.strftime(form.replace("%f", f"{time_ms % 1000:03}"))
