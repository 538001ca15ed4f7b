"""Names and patterns of topics, and their horizon."""
