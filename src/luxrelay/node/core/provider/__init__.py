"""Checks of writers and fees that need the operator's provider."""
