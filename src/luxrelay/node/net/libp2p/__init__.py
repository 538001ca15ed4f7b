"""Replacements for the parts of py-libp2p that lack limits, deadlines or cleanup."""
