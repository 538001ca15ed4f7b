"""What an address without a token costs a relay."""
