"""Writing: batches, their rows, and eviction."""
