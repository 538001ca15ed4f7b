"""The multiplexed WebSocket subprotocol of docs/reference/multiplexing.md."""
