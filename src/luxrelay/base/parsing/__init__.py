"""Strict parsing of text, JSON and bytes from outside."""
