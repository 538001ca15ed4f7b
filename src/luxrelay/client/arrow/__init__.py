"""Turns Arrow's columns into records. Only `send_arrow` and Spark's sink import it, and pyarrow."""
