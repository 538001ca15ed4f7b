"""The health checks of a relay."""
