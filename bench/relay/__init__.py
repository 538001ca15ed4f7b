"""A relay as a whole: its interfaces, its start, and its cost as it grows."""
