"""Storage receipts for what is published with replicas."""
