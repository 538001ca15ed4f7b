"""What the benchmarks share: relays, the systems to compare with, and rounds."""
