"""What several commands make of their options: relays, keys, times and the fields of records."""
