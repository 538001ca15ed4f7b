"""The stream on which configured peers exchange topic names, and the topics of their patterns."""
