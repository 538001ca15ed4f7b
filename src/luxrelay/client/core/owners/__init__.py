"""Who may write to a topic, for a reader that names its owner."""
