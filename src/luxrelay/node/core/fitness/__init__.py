"""What a relay can do now: the rules, the decision, and the monitor that all parts read."""
