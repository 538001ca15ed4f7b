"""The relay's internals: its core, the clients' transports, replication and libp2p."""
