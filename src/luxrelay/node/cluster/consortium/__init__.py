"""The roster of a consortium: its format, the versions that a relay keeps, and their spreading."""
