"""The archive and the Spark source."""
