"""The commands `erase` and `node erase`."""
