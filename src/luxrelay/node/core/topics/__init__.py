"""The topics that a relay carries, and their policies."""
