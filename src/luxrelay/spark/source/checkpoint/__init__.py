"""What a stream keeps in Spark's checkpoint, and what users read from it."""
