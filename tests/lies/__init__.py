"""Relays that lie: a dishonest forwarder, and the run of `vectors/lies` against both clients."""
