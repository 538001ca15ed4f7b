"""Jobs that left the store unfinished, and how they are reported."""
