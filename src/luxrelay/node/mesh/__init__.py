"""A relay's part in the open network."""
