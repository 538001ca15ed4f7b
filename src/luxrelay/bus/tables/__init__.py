"""The table of a topic: the newest record of each key, as relays and readers merge it."""
