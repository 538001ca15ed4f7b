"""Settings: declared on dataclass fields, and loaded, checked and documented from there."""
