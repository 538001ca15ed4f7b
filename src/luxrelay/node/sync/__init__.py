"""The relay's side of RelaySync: answers from its store, and the drivers that fill it from peers."""
