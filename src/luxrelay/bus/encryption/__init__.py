"""Encrypted topics: the keyring in an owner's policy, and the records that its keys open."""
