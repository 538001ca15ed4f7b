"""Modules that ``tools/generate_protos.py`` generates from the ``.proto`` files."""
