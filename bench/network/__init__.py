"""Between relays: gossip, catch-up and the simulator."""
