"""libp2p on trio: the host, and the driver of the gossip router."""
