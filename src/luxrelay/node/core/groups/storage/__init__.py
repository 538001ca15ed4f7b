"""The durable state of a group."""
