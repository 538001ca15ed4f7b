"""The relay core: what a relay does with messages, whichever transport brings them."""
