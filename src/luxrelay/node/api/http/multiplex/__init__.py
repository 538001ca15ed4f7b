"""The multiplexed WebSocket subprotocol of docs/development/multiplexing.md."""
