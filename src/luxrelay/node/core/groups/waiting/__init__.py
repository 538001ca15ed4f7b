"""Jobs that wait for a retry, a delay or another job with their id, and the ids that have run."""
