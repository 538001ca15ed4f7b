"""What clients may cost: rates, CPU time, connections and worker threads."""
