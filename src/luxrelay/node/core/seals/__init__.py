"""A relay signs seals on request, and saves none: two seals of a period are two observations."""
