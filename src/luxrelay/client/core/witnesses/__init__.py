"""How a reader learns from the other relays what its own relay has not delivered."""
