"""The client transports: each decodes a request, calls `Relay` and encodes the result."""
