"""Groups that run the jobs of each key in order, and different keys side by side."""
