"""The gRPC listeners and their services for clients."""
