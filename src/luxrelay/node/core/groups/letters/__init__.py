"""Dead letters: the jobs that a group has given up on."""
