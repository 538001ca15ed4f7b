"""Runs asynchronous clients in a thread, for programs without an event loop."""
