"""The command `node erase`."""
