"""Rows: their columns, their checks, and what is derived from them."""
