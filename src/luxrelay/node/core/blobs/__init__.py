"""Payloads that have not come with their headers, and who may have them."""
