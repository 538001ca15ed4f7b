"""What a subscriber delivers, fetches and reports, without I/O; see docs/development/reader.md."""
