"""Starting, supervising, reloading, repairing and stopping a relay's process."""
