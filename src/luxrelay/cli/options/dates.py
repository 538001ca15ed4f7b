"""The arguments --since and --until."""

import argparse
from datetime import UTC, datetime

from luxrelay.base.times import TimeZoneError, parse_time_ms


def moment_ms(text: str) -> int:
    """Return the Unix milliseconds of --since or --until."""
    try:
        return parse_time_ms(text, datetime.now(UTC))
    except TimeZoneError as error:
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
