"""Merkle trees, and the storage receipts that relays sign."""
