"""Encodes and decodes what a client exchanges with a gateway, without I/O."""
