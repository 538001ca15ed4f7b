"""The certificates that a running relay uses: how long they are valid, and their renewal."""
