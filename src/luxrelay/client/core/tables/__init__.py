"""Reads the table of a topic from all listed relays."""
