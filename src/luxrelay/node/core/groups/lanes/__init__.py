"""How a group reads the lanes of its topic, and what it remembers of each."""
