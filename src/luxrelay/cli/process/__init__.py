"""A command as a process: its input and output, its deadline, and how it stops."""
