"""Erasure orders, and the keys that may sign them."""
