"""readers: who may read an encrypted topic."""
