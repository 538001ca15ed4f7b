"""Changes that an operator signs for a whole cluster."""
