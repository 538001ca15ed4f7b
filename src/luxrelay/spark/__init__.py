"""The Spark source and sink ``luxrelay``. Spark finds them by that name, so nothing is exported."""
