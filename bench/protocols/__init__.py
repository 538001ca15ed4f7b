"""Headers and reliable channels."""
