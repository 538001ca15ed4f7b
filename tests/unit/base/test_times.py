"""Dates and times as commands print them and people type them."""

from datetime import UTC, datetime

import pytest

from luxrelay.base.times import parse_time_ms

NOW = datetime(2026, 12, 24, 23, 30, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("2026-12-24", "2026-12-24 00:00"),
        ("20261224", "2026-12-24 00:00"),
        ("2026-W52-4", "2026-12-24 00:00"),
        ("2026-12-24Z", "2026-12-24 00:00"),
        ("2026-12-24+01:00", "2026-12-23 23:00"),
        ("2026-12-24 +0530", "2026-12-23 18:30"),
        ("2026-12-24-05:00", "2026-12-24 05:00"),
        ("2026-12-24+01", "2026-12-23 23:00"),
        ("2026-12-24T18:00+01:00", "2026-12-24 17:00"),
        ("20261224T180000Z", "2026-12-24 18:00"),
        ("2026-12-24t18:00:00z", "2026-12-24 18:00"),
        (" 2026-12-24\u00a018:00 UTC\u22122\r", "2026-12-24 20:00"),
        ("2026-12-24 18:00:01.234+00:00", "2026-12-24 18:00:01.234"),  # archive query
        ("2026-12-24 18:00:01.234", "2026-12-24 18:00:01.234"),  # query
        ("2026-12-24 18:00:01 UTC", "2026-12-24 18:00:01"),  # verify
        ("2026-12-24 at 18:00:01 UTC", "2026-12-24 18:00:01"),  # the archive's report
        ("18:00:01", "2026-12-24 18:00:01"),  # subscribe
        ("1798111200000", "2026-12-24 11:20"),  # JSON
        ("1798111200000 ms", "2026-12-24 11:20"),
        ("today", "2026-12-24 00:00"),
        ("Yesterday 18:00", "2026-12-23 18:00"),
        ("today+01:00", "2026-12-24 23:00"),
        ("yesterday Europe/Oslo", "2026-12-23 23:00"),
        ("2026-07-01T18:00[Europe/Oslo]", "2026-07-01 16:00"),
        ("2026-10-25T02:30+02:00[Europe/Oslo]", "2026-10-25 00:30"),
        ("2026-10-25T02:30+01:00[Europe/Oslo]", "2026-10-25 01:30"),
        ("2026-09-06 America/Santiago", "2026-09-06 04:00"),  # that day has no midnight
        ("2026-12-24T24:00Z", "2026-12-25 00:00"),
        ("20261231T240000+0100", "2026-12-31 23:00"),
        ("yesterday 24:00", "2026-12-24 00:00"),
        ("24:00", "2026-12-25 00:00"),
        ("2026-03-29T24:00[Europe/Oslo]", "2026-03-29 22:00"),  # a day of 23 hours
        ("2026-09-05 24:00 America/Santiago", "2026-09-06 04:00"),
        ("2026-12-24T17:00Z[Europe/Oslo]", "2026-12-24 17:00"),
        ("1900-01-01", "1970-01-01 00:00"),
    ],
)
def test_time_is_read(text, utc):
    """An offset is an offset, also right behind a day."""
    expected = datetime.fromisoformat(utc).replace(tzinfo=UTC)
    assert parse_time_ms(text, NOW) == round(expected.timestamp() * 1000)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "Z",
        "+01:00",
        "01/02/2026",
        "2026-02-30",
        "2026-12-24-18:00",
        "2026-12-24T24:01Z",
        "9999-12-31T24:00Z",
        "2026-12-24T17:00+00:00[Europe/Oslo]",
        "2026-12-24 18.30",
        "2026-12-24 06:00 PM",
        "2026-12-24 18:00 CET",
        "2026-12-24 18:00 01:00",
        "1798111200",
        "today Europe/Atlantis",
        "today America/Argentina",
        "today+02:00 Europe/Oslo",
        "2026-03-29T02:30[Europe/Oslo]",
    ],
)
def test_nothing_is_guessed(text):
    """Each could mean two times, or none."""
    with pytest.raises(ValueError):  # noqa: PT011  the caller words the error
        parse_time_ms(text, NOW)
