"""The keys by which the router identifies a message."""

from typing import NewType

from luxrelay.bus import MessageId

EnvelopeDigest = NewType("EnvelopeDigest", bytes)
"""SHA-256 over the bytes of an envelope; never leaves the process."""

Slot = tuple[str, MessageId]
"""Canonical topic and message id: what duplicates are recognised by."""
