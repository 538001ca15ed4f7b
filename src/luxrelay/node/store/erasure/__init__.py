"""Applies erasure orders to a store: finds their messages, deletes them, rewrites the files."""
