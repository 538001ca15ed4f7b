"""The command `group`."""
