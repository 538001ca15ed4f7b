"""The relay's side of RelaySync: answers from its store, and drivers that fill it from peers."""
