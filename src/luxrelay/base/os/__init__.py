"""Files, locks and signals, alike on every operating system."""
