"""Messages as Arrow batches: their columns, their checks and their records."""
