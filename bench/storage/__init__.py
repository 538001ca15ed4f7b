"""The store, without a relay around it."""
