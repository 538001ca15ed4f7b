"""Values that the relay and its clients share."""
