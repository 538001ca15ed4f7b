"""Admission control: which connections and calls a relay accepts, and what each may cost."""
