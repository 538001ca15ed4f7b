"""The jobs that a group has in memory, and how its members get them."""
