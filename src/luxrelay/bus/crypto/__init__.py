"""Signature schemes, hashes and commitments."""
