"""Tables: the root they lie on, who may write, commits, and reading without a JVM."""
