"""Builds single parts of a relay, and their limits, from its configuration."""
