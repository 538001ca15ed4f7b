"""Accounts for every sequence: read, still expected, lost or excused."""
