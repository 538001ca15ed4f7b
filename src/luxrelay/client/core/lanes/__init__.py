"""Publishing: signs, sends and signs again the messages of one sender and topic."""
