"""The resolved time: until when a relay has every message of its cluster and its consortium."""
