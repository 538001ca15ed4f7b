"""Spark's tests use the archive's forge for messages, and its relays in memory."""

from tests.unit.archive.conftest import forge, memory_relays

__all__ = ["forge", "memory_relays"]
