"""Fetches from other relays what this one has missed."""
