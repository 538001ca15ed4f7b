"""What an erasure would delete at a relay, and the calls by which an operator orders it."""
