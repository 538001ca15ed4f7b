"""The rule by which groups, tables and Spark find a repeated record. Does no I/O.

A record repeats another of its topic if both have the same id and the same record key, or both have
no record key, and their timestamps are less than a window apart. The sender does not matter,
because a producer that restarts without a key file is another sender.
"""

from typing import Final

SEPARATOR: Final = "\0"
"""Stands between the record key and the id, neither of which can contain it."""


def repeat_name(record_id: str, key: str | None) -> str:
    """Return the text that a record shares with its repeats, and with no other record."""
    return f"{key}{SEPARATOR}{record_id}" if key else record_id
