"""Consumer groups: each message of a topic goes to one member, until it is acknowledged."""
