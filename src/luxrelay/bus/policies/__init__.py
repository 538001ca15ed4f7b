"""Signed policies: their versions, their files, and whom they admit."""
