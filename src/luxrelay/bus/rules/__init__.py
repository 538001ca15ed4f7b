"""The rules that decide whether a message is valid and admitted."""
