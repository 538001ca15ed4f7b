"""How relays compare their tables, and fetch what they lack."""
