"""Replication between relays that list each other."""
