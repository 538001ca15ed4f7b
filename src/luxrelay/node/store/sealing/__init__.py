"""The runs that seals list. They are written with the messages, and outlive them."""
