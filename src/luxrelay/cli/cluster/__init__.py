"""The commands `cluster` and `consortium`."""
