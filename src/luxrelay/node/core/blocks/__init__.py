"""Block announcements: the recent ones, and the calls that make and read them."""
