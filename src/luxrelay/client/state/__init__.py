"""The files in which clients keep positions, sequences and unanswered messages."""
