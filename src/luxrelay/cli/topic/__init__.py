"""The command ``luxrelay topic``, and what all commands that change a cluster share."""
