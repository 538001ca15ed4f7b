"""How relays choose the one that hands out the jobs of a group, and pass members on to it."""
