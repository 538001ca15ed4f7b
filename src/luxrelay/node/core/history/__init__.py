"""Reads that continue in an archive where the store ends."""
