"""Subscribing: positions, gaps and resuming at any relay."""
