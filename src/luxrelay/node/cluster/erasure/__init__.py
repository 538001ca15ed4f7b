"""Erasure orders: kept, applied to the store, and exchanged with peers."""
