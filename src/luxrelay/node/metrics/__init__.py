"""The Prometheus metrics of a relay."""
