"""Repair: fetching what gossip is known to have missed, and saying so until that is done."""
