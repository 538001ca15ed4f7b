"""Between gossip and the commit path: envelopes come in, announcements go out."""
