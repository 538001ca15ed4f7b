"""Upkeep: audit, refetching, finality, compaction, deletion and restore."""
