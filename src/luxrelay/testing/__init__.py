"""Test support: sample messages, ways to break them, and the conformance vectors."""

from luxrelay.testing.messages import message_line, signing_key

__all__ = ["message_line", "signing_key"]
