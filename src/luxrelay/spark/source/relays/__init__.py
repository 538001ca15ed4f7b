"""Questions to the relays, and which of their answers count."""
