"""Turns records into the blob of a message, and back."""
