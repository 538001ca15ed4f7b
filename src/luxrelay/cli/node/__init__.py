"""The commands that run, inspect and repair one relay."""
