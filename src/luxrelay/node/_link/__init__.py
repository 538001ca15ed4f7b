"""The link on which configured peers exchange their commits, and what either has missed."""
