"""Leases: the rights of members to their jobs, which outlast connections and coordinators."""
