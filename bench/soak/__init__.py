"""Runs of half an hour and more."""
