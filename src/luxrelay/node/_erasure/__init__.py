"""Erasure at a relay: the file of orders, their effect on the store, and their way to peers."""
