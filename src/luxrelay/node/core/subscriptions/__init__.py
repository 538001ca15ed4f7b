"""Delivery of stored and new messages to subscribers."""
