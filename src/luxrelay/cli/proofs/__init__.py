"""The commands `prove` and `verify`."""
