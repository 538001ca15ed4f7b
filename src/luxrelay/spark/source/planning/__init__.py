"""The driver's part: where a read begins and ends, and its division into tasks."""
