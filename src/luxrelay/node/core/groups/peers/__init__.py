"""The progress of groups, as relays exchange it."""
