"""Subscriptions to all topics whose names match patterns."""
