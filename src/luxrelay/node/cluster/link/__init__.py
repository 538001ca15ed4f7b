"""The link: one stream that brings a peer every commit."""
