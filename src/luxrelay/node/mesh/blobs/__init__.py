"""Fetches the payloads that did not come with their headers."""
