"""The way of a message to the disk. It imports nothing of gossip, sync or the network."""
